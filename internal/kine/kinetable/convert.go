package kinetable

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file converts kine's rows into etcd's rows, and checks the result independently.

// Converter converts kine's rows into etcd's rows, so that clients see the same data.
//
// A row's id is its revision. Some ids change no key: they are gaps, or belong to kine's internal row compact_rev_key. etcd's revision
// must still advance past these ids. So for each unbroken sequence of such ids, the converter emits an empty row at the sequence's last id.
// etcdutl raises the revision in the same way. Empty rows are emitted only above the compact revision.
//
// kine stores no key versions, so the converter counts them from 1. If a key's first changes were compacted, the count starts at 2.
//
// In kine, a lease ID is just a TTL in seconds. The TTL counts from the key's last change, and starts again when kine restarts.
// Each distinct TTL becomes one etcd lease, whose ID equals the TTL. So keys expire as they would after a restart of kine.
type Converter struct {
	emit    func(etcdfile.Row) error
	compact int64
	last    int64 // revision of the last emitted row
	keys    map[string]kineKey
	guessed int64  // number of keys whose version was not known
	broken  int64  // number of changes whose predecessor is missing from the table
	first   string // describes the first change whose predecessor is missing
	whole   int64  // see Whole
	// leases holds the lease IDs of all key versions, not only the current ones. A conversion back to kine needs them all.
	leases map[int64]struct{}
	buf    []byte
}

// kineKey is the state of a live key after its last change.
type kineKey struct{ create, version, last int64 }

// Notes describes the data that kine lacks and the converter had to derive.
func (k *Converter) Notes(meta *etcdfile.Meta) []string {
	notes := []string{"kine has no versions of keys: they are counted from the existing changes"}
	if k.guessed > 0 {
		notes[0] += fmt.Sprintf(", starting at 2 for %s whose first changes were compacted", human.Count(k.guessed, "key"))
	}
	if len(meta.Leases) > 0 {
		notes = append(notes, fmt.Sprintf("kine stores a number of seconds instead of a lease: %s created, with that number as the ID, and leases begin when the target is started", human.Agree(len(meta.Leases), "lease is", "leases are")))
	}
	return notes
}

// NewConverter returns a converter for a table with this compact revision. The callback gets each converted row, and must not keep it.
func NewConverter(compact int64, emit func(etcdfile.Row) error) *Converter {
	return &Converter{emit: emit, compact: compact, last: 1, keys: map[string]kineKey{}, leases: map[int64]struct{}{}}
}

// Convert converts the rows of a table that survive compaction, and passes them to emit. It calls progress with each row of the table.
// It returns the metadata of the copy, and the converter, which knows what the copy lacks. The caller must check Converter.Whole.
func Convert(ctx context.Context, v *View, emit func(etcdfile.Row) error, progress func(*Change)) (*Converter, *etcdfile.Meta, error) {
	k := NewConverter(v.State().Compact, emit)
	err := v.Kept(ctx, func(c *Change) error {
		progress(c)
		return k.Add(c)
	})
	if err != nil {
		return nil, nil, err
	}
	meta, err := k.Finish(v.State().Current)
	return k, meta, err
}

// firstWriteRevision is the revision of etcd's first write.
const firstWriteRevision = 2

// Add converts the next change.
func (k *Converter) Add(c *Change) error {
	if !c.Key() {
		return nil
	}
	if c.ID < firstWriteRevision {
		return fmt.Errorf("key %q has revision %d, which etcd does not use: write the key again in kine (its value may stay the same), and try again", c.Name, c.ID)
	}
	if err := k.advanceTo(c.ID - 1); err != nil {
		return err
	}
	name := c.Name
	value := c.Value
	version := int64(0)
	if name == APIRow {
		name = CompactName
		version, value = decodeVersion(value)
	}
	before, lives := k.keys[name]
	broken := k.broken
	k.checkPredecessor(c, before, lives)
	if c.Deleted {
		if !lives && c.ID != k.compact { // at the compact revision, the key's earlier rows are gone
			return nil // skip the delete of a missing key: kine writes a row for such a delete, but etcd does not
		}
		delete(k.keys, name)
		k.buf = mvcc.AppendKeyValue(k.buf[:0], name, &mvcc.Version{}, nil)
		return k.row(c.ID, true)
	}
	now := kineKey{create: before.create, version: before.version + 1}
	if !lives {
		now = k.begin(c, version)
	}
	if create := createRevision(c); k.broken > broken && create != 0 && create != now.create {
		k.whole = c.ID
	}
	now.last = c.ID
	k.keys[name] = now
	v := mvcc.Version{Main: c.ID, Create: now.create, Count: now.version, Lease: max(c.Lease, 0)}
	if v.Lease > 0 {
		k.leases[v.Lease] = struct{}{}
	}
	k.buf = mvcc.AppendKeyValue(k.buf[:0], name, &v, value)
	return k.row(c.ID, false)
}

// checkPredecessor increments k.broken if the table lacks the change that came before c for the same key. It checks only changes
// above the compact revision, by these rules:
//   - If the key exists, c must be an update or a delete, and its prev_revision must be the id of the key's last change.
//   - If the key does not exist, c must be a create or have no prev_revision.
//
// The prev_revision of a create is not checked, because older kine versions set it to an unrelated row.
func (k *Converter) checkPredecessor(c *Change, before kineKey, lives bool) {
	begins := !lives && (c.Created || c.PrevRevision == 0)
	continues := lives && !c.Created && c.PrevRevision == before.last
	if c.ID <= k.compact || begins || continues {
		return
	}
	if k.broken++; k.broken == 1 {
		k.first = fmt.Sprintf("%q before revision %d", c.Name, c.ID)
	}
}

// Lost describes the changes that are missing from the table.
func (k *Converter) Lost() []string {
	if k.broken == 0 {
		return nil
	}
	return []string{fmt.Sprintf("changes that are missing in kine's table: %s a missing one, the first for %s", human.Agree(k.broken, "existing change follows", "existing changes follow"), k.first)}
}

// Whole returns 0 if the converted keys have kine's create revisions. Otherwise the create or the delete of a key is missing above the
// compact revision, which etcd's history cannot express. The caller must then convert again, with the result as the compact revision.
func (k *Converter) Whole() int64 { return k.whole }

// Shortened describes the loss of a conversion that was repeated because of Converter.Whole.
func Shortened(compact int64) string {
	return fmt.Sprintf("the history before revision %d: rows are missing from it, so it is compacted to keep the keys' create revisions", compact)
}

// createRevision returns the create revision that kine shows for a put, or 0 if it is impossible.
func createRevision(c *Change) int64 {
	switch {
	case c.Created:
		return c.ID
	case c.CreateRevision > 1 && c.CreateRevision < c.ID:
		return c.CreateRevision
	}
	return 0
}

// firstUpdateVersion is the lowest version of a key that has changed since it was created.
const firstUpdateVersion = 2

// begin returns a key's state after change c. The key is not in k.keys yet: either c creates it, or its earlier rows were compacted.
func (k *Converter) begin(c *Change, version int64) kineKey {
	now := kineKey{create: c.ID, version: 1}
	if !c.Created && c.ID <= k.compact && c.CreateRevision > 1 && c.CreateRevision < c.ID {
		now.create = c.CreateRevision
		now.version = firstUpdateVersion
		if version > firstUpdateVersion {
			now.version = version
		} else {
			k.guessed++
		}
	}
	return now
}

func (k *Converter) row(revision int64, tombstone bool) error {
	k.last = revision
	return k.emit(etcdfile.Row{Revision: etcdfile.Revision{Main: revision}, Tombstone: tombstone, KeyValue: k.buf})
}

// advanceTo emits an empty row to raise k.last to the given revision. No row is needed at or below the compact revision.
func (k *Converter) advanceTo(revision int64) error {
	if revision <= max(k.last, k.compact) {
		return nil
	}
	k.last = revision
	return k.emit(etcdfile.Row{Revision: etcdfile.Revision{Main: revision}})
}

// Finish advances to the current revision, and returns the file's metadata.
func (k *Converter) Finish(current int64) (*etcdfile.Meta, error) {
	if err := k.advanceTo(current); err != nil {
		return nil, err
	}
	meta := &etcdfile.Meta{Compact: -1}
	if k.compact > 0 {
		meta.Compact = k.compact
	}
	for _, ttl := range slices.Sorted(maps.Keys(k.leases)) {
		meta.Leases = append(meta.Leases, etcdfile.Lease{ID: ttl, TTL: ttl})
	}
	meta.Revision = max(k.last, k.compact)
	return meta, nil
}

// decodeVersion splits the value of APIRow, "VERSION|VALUE". Older kine versions store only VERSION.
func decodeVersion(value []byte) (version int64, rest []byte) {
	number, rest, ok := bytes.Cut(value, []byte("|"))
	if !ok {
		rest = []byte("0")
	}
	version, err := strconv.ParseInt(string(number), 10, 64)
	if err != nil {
		return 0, rest
	}
	return version, rest
}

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
func EventOf(c *Change) Event {
	e := Event{Revision: c.ID, Key: c.Name, Value: c.Value, Seconds: max(c.Lease, 0), Deleted: c.Deleted}
	if c.Name == APIRow {
		e.Key = CompactName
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
	sum     EventSum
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
func AuditTable(ctx context.Context, v *View, progress func(*Change)) (*Audit, error) {
	audit := NewAudit(v.State().Compact)
	return audit, v.Backward(ctx, func(c *Change) error {
		progress(c)
		audit.Add(c)
		return nil
	})
}

// Add processes a row. The caller must add the rows from newest to oldest.
func (w *Audit) Add(c *Change) {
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
func (w *Audit) Confirm(copied *EventSum) error {
	if w.sum.hash != copied.hash || w.sum.n != copied.n {
		return fmt.Errorf("two ways to read kine's table give %d and %s of keys, or different ones. An index of the table may be damaged: rebuild the indexes, in Postgres with REINDEX TABLE kine. If that does not help, this is a bug in Keelson", w.sum.n, human.Count(copied.n, "change"))
	}
	return nil
}

// EventSum is a checksum of events that does not depend on their order.
type EventSum struct {
	hash uint64
	n    int64
	buf  []byte
}

// Add adds e to the checksum.
func (s *EventSum) Add(e Event) {
	s.buf = e.Append(s.buf[:0])
	s.hash += xxhash.Sum64(s.buf)
	s.n++
}
