package raft

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/drivers"
)

// command is the payload of a Raft entry. Its batch is appended only if the log still ends at command.after.
type command struct {
	after drivers.End
	batch *drivers.Batch
}

// end returns where the log ends if the command is applied.
func (c command) end() drivers.End {
	return drivers.End{Position: c.after.Position + int64(len(c.batch.Entries)), Batch: c.batch.ID}
}

// commandVersion is the first byte of an encoded command.
const commandVersion = 1

// appendCommand appends an encoded command to out.
func appendCommand(out []byte, after drivers.End, b *drivers.Batch) []byte {
	size := 1 + 3*binary.MaxVarintLen64 + 2*len(b.ID) + 8
	for i := range b.Entries {
		size += 1 + 2*binary.MaxVarintLen32 + len(b.Entries[i].Meta) + len(b.Entries[i].Value)
	}
	out = append(slices.Grow(out, size), commandVersion)
	out = binary.AppendUvarint(out, uint64(after.Position))
	out = append(out, after.Batch[:]...)
	out = append(out, b.ID[:]...)
	out = binary.AppendVarint(out, b.Time.UnixMilli())
	out = binary.BigEndian.AppendUint64(out, b.Server)
	out = binary.AppendUvarint(out, uint64(len(b.Entries)))
	for i := range b.Entries {
		e := &b.Entries[i]
		out = append(out, e.Kind)
		out = binary.AppendUvarint(out, uint64(len(e.Meta)))
		out = binary.AppendUvarint(out, uint64(len(e.Value)))
		out = append(out, e.Meta...)
		out = append(out, e.Value...)
	}
	return out
}

// decodeCommand decodes a command. The metas and values of the result point into data.
func decodeCommand(data []byte) (command, error) {
	d := decoder{rest: data}
	if v := d.bytes(1); len(v) == 1 && v[0] != commandVersion {
		return command{}, fmt.Errorf("%w: a command of Raft's log has format %d, but this Keelson knows only %d", drivers.ErrNewer, v[0], commandVersion)
	}
	c := command{batch: new(drivers.Batch)}
	c.after.Position = int64(d.uvarint())
	copy(c.after.Batch[:], d.bytes(len(c.after.Batch)))
	copy(c.batch.ID[:], d.bytes(len(c.batch.ID)))
	c.batch.Time = time.UnixMilli(d.varint())
	if b := d.bytes(8); b != nil {
		c.batch.Server = binary.BigEndian.Uint64(b)
	}
	n := d.uvarint()
	if n == 0 || n > uint64(len(d.rest)) {
		d.bad = true
		n = 0
	}
	c.batch.Entries = make([]drivers.Entry, n)
	for i := range c.batch.Entries {
		e := &c.batch.Entries[i]
		e.Position = c.after.Position + int64(i) + 1
		if k := d.bytes(1); k != nil {
			e.Kind = k[0]
		}
		meta, value := d.uvarint(), d.uvarint()
		e.Meta, e.Value = d.bytes(int(min(meta, maxPart))), d.bytes(int(min(value, maxPart)))
	}
	if d.bad || len(d.rest) > 0 {
		return command{}, fmt.Errorf("%w: a command of Raft's log cannot be decoded", drivers.ErrCorrupt)
	}
	return c, nil
}

// maxPart caps a decoded length, so that it cannot overflow an int. Every valid Entry.Meta and Entry.Value is shorter.
const maxPart = math.MaxInt

type decoder struct {
	rest []byte
	bad  bool
}

func (d *decoder) bytes(n int) []byte {
	if n > len(d.rest) {
		d.bad, d.rest = true, nil
		return nil
	}
	b := d.rest[:n:n]
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) uvarint() uint64 {
	v, n := binary.Uvarint(d.rest)
	if n <= 0 {
		d.bad, d.rest = true, nil
		return 0
	}
	d.rest = d.rest[n:]
	return v
}

func (d *decoder) varint() int64 {
	v, n := binary.Varint(d.rest)
	if n <= 0 {
		d.bad, d.rest = true, nil
		return 0
	}
	d.rest = d.rest[n:]
	return v
}

// chain returns the running hash of the log, given the previous hash and the next encoded command.
func chain(before uint64, data []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(before)
	// Write never fails.
	_, _ = d.Write(data)
	return d.Sum64()
}
