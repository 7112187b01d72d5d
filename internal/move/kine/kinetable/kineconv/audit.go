package kineconv

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"math"
	"strconv"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
)

// Event is a change of a key as clients see it.
type Event struct {
	Revision int64
	Key      string
	Value    []byte
	Seconds  int64 // TTL
	Deleted  bool
}

// Append appends the encoded event to b.
func (e *Event) Append(b []byte) []byte {
	value := e.Value
	seconds := e.Seconds
	if e.Deleted {
		value = nil
		seconds = 0
	}
	b = binary.BigEndian.AppendUint64(b, uint64(e.Revision))
	b = binary.BigEndian.AppendUint64(b, uint64(len(e.Key)))
	b = append(b, e.Key...)
	b = binary.BigEndian.AppendUint64(b, uint64(len(value)))
	b = append(b, value...)
	b = binary.BigEndian.AppendUint64(b, uint64(min(seconds, math.MaxInt32))) // cap the TTL: kine's column has 32 bits
	return strconv.AppendBool(b, e.Deleted)
}

// EventOf returns the event of a row that changes a key. The event's Value shares memory with the row.
func EventOf(c *kinetable.Change) Event {
	e := Event{Revision: c.ID, Key: c.Name, Value: c.Value, Seconds: max(c.Lease, 0), Deleted: c.Deleted}
	if c.Name == kinetable.APIRow {
		e.Key = kinetable.CompactName
		if _, value, ok := bytes.Cut(c.Value, []byte("|")); ok {
			e.Value = value
		} else {
			e.Value = []byte("0")
		}
	}
	return e
}

// Audit computes a checksum of the events in kine's table, to verify a copy. Audit receives all rows, newest first, and works out
// which rows survive compaction. On purpose, Audit shares no query and no logic with Converter. So if either type misses a row, the
// checksums differ.
type Audit struct {
	compact int64
	sum     Sum
	// deletes holds the deletes that are not in the checksum yet. A delete is an event only if the key existed before the delete.
	// Audit.Add checks this condition when it reaches the key's next older row.
	deletes map[string]Event
	// kept holds the keys for which a row at or below the compact revision has been seen. Older rows of these keys count as compacted.
	// It has only their hashes, because a swollen table has millions of deleted keys. A collision can only make the audit fail, once.
	kept map[uint64]struct{}
	seed maphash.Seed
}

// NewAudit returns an audit for a table with this compact revision.
func NewAudit(compact int64) *Audit {
	return &Audit{compact: compact, deletes: map[string]Event{}, kept: map[uint64]struct{}{}, seed: maphash.MakeSeed()}
}

// AuditTable reads a table backward, and returns its audit. It calls progress with each row. Convert must not be called afterwards.
func AuditTable(ctx context.Context, v *kinetable.View, progress func(*kinetable.Change)) (*Audit, error) {
	audit := NewAudit(v.State().Compact)
	return audit, v.Backward(ctx, func(c *kinetable.Change) error {
		progress(c)
		audit.Add(c)
		return nil
	})
}

// Add processes a row. The caller must add the rows from newest to oldest.
func (w *Audit) Add(c *kinetable.Change) {
	if !c.Key() {
		return
	}
	e := EventOf(c)
	hash := maphash.String(w.seed, e.Key)
	if _, freed := w.kept[hash]; freed {
		return
	}
	if later, ok := w.deletes[e.Key]; ok {
		delete(w.deletes, e.Key)
		if !c.Deleted {
			w.sum.Add(later)
		}
	}
	if c.ID <= w.compact {
		w.kept[hash] = struct{}{}
	}
	switch {
	case !c.Deleted, c.ID == w.compact:
		w.sum.Add(e)
	case c.ID > w.compact:
		e.Value = nil // do not retain the row's buffer
		w.deletes[e.Key] = e
	}
}

// Confirm compares the checksum of the copied events with the checksum of kine's table. It returns an error if they differ.
func (w *Audit) Confirm(copied *Sum) error {
	if w.sum.hash != copied.hash || w.sum.n != copied.n {
		return fmt.Errorf("two ways to read kine's table give %d and %s of keys, or different ones. An index of the table may be damaged: rebuild the indexes, in Postgres with REINDEX TABLE kine. If that does not help, this is a bug in Keelson", w.sum.n, units.Count(copied.n, "change"))
	}
	return nil
}

// Sum is a checksum of events that does not depend on their order.
type Sum struct {
	hash uint64
	n    int64
	buf  []byte
}

// Add adds e to the checksum.
func (s *Sum) Add(e Event) {
	s.buf = e.Append(s.buf[:0])
	s.hash += xxhash.Sum64(s.buf)
	s.n++
}
