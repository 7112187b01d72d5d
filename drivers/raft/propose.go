package raft

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
)

// This file takes a batch from its caller to Raft.

var _ drivers.Pipeliner = (*Log)(nil)

// Append implements drivers.Log. Before Start, and on a follower, it returns drivers.ErrNotLeader.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	return l.appendResult(after, l.append(ctx, after, batch))
}

func (l *Log) append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if err := l.prepareAppend(ctx, batch); err != nil {
		return err
	}
	n := l.node.Load()
	if n == nil {
		return drivers.ErrNotLeader
	}
	if end, _ := l.tail.ends(); end != after {
		return conflictAt(end)
	}
	return n.await(n.submit(after, batch, spans.Of(ctx)))
}

// Submit implements drivers.Pipeliner. Call Start first.
func (l *Log) Submit(ctx context.Context, after drivers.End, batch *drivers.Batch) func() error {
	n, err := l.node.Load(), l.prepareAppend(ctx, batch)
	if err == nil && n == nil {
		err = drivers.ErrNotLeader
	}
	if err != nil {
		return func() error { return l.appendResult(after, err) }
	}
	answer := n.submit(after, batch, spans.Of(ctx))
	return func() error { return l.appendResult(after, n.await(answer)) }
}

// Window implements drivers.Pipeliner. The only voter waits for nothing but its disk.
func (l *Log) Window() drivers.Window {
	n := l.node.Load()
	if n == nil || !n.leading.Load() || onlyVoter(n.conf.Load(), n.id) {
		return drivers.Window{Depth: 1}
	}
	return n.pace.Appends()
}

func (l *Log) prepareAppend(ctx context.Context, batch *drivers.Batch) error {
	if err := errors.Join(batch.Validate(), l.usable(ctx)); err != nil {
		return err
	}
	if l.unresolved.Load() {
		return drivers.ErrUnresolved
	}
	return l.Sync(ctx)
}

// appendResult notes an unknown outcome, and names the append in its error.
func (l *Log) appendResult(after drivers.End, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, drivers.ErrUncertain) {
		l.unresolved.Store(true)
	}
	return fmt.Errorf("append after %d: %w", after.Position, err)
}

func conflictAt(end drivers.End) error {
	return fmt.Errorf("%w: it is at %d", drivers.ErrConflict, end.Position)
}

// commandBuffers holds the buffers in which commands are encoded. Raft copies each proposal, so a buffer can be reused after Propose.
// TestRaftCopiesProposals fails if a new version of the Raft library stops copying.
var commandBuffers = sync.Pool{New: func() any { return new([]byte) }}

// proposal is a command on its way to the loop.
type proposal struct {
	after, end drivers.End
	term       uint64 // Batch.Term
	data       *[]byte
	steps      spans.Recorder // may be nil
	answer     chan error
}

// submit hands a batch to the loop. The channel is for node.await.
func (n *node) submit(after drivers.End, batch *drivers.Batch, steps spans.Recorder) <-chan error {
	p := &proposal{after: after, term: batch.Term, steps: steps, answer: make(chan error, 1)}
	p.end = drivers.End{Position: after.Position + int64(len(batch.Entries)), Batch: batch.ID}
	err := n.log.unwritable()
	if err == nil && !n.leading.Load() {
		err = n.notLeading()
	}
	if err != nil {
		p.answer <- err
		return p.answer
	}
	p.data = commandBuffers.Get().(*[]byte)
	*p.data = appendCommand((*p.data)[:0], after, batch)
	select {
	case n.work <- func() { n.propose(p) }:
	case <-n.done:
		p.answer <- n.ended() // not ErrUncertain, because the command was never proposed
	}
	return p.answer
}

// await waits until this member has applied or refused a submitted batch.
func (n *node) await(answer <-chan error) error {
	select {
	case err := <-answer:
		return err
	case <-n.done:
	}
	select {
	case err := <-answer:
		return err
	default:
		return fmt.Errorf("%w: %w", drivers.ErrUncertain, n.ended())
	}
}

// sureEnd is the end of a batch that was proposed in a term, and that no member will skip (R13).
type sureEnd struct {
	end  drivers.End
	term uint64
}

// propose runs on the loop, because elsewhere the term and the log could change between the checks and the proposal.
func (n *node) propose(p *proposal) {
	defer commandBuffers.Put(p.data)
	term := n.rn.BasicStatus().GetTerm()
	end, _ := n.log.tail.ends()
	chained := n.lastSure == sureEnd{p.after, term} && n.waiters[p.after.Batch] != nil
	switch {
	case p.term != 0 && p.term != term: // the member may have lost and regained the leadership
		p.answer <- n.notLeading()
	case p.after != end && !chained:
		p.answer <- conflictAt(end)
	default:
		if err := n.rn.Propose(*p.data); err != nil {
			p.answer <- n.notLeading()
			return
		}
		// An unapplied command, of this leader or an earlier one, could take this command's place. All members would then skip this one.
		nothingUnapplied := n.appliedTerm == term && len(n.waiters) == 0
		n.lastSure = sureEnd{}
		if chained || nothingUnapplied {
			n.lastSure = sureEnd{p.end, term}
		}
		n.waiters[p.end.Batch] = p.answer
		n.timings.add(p.steps)
		n.reads.probeWanted = true
	}
}

// dropWaiters fails all pending appends with drivers.ErrUncertain.
func (n *node) dropWaiters(why error) {
	n.timings = nil
	for id, w := range n.waiters {
		delete(n.waiters, id)
		w <- fmt.Errorf("%w: %w", drivers.ErrUncertain, why)
	}
}

func (n *node) notLeading() error {
	if err := n.failure.Load(); err != nil {
		return *err
	}
	return drivers.ErrNotLeader
}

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
