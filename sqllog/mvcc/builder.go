package mvcc

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Builder derives the next index from an existing one. It applies new entries and loaded entries with the same code.
// So a writer publishes the same index that a reader of the log would build.
//
// A Builder is not safe for concurrent use. It never changes the original index, so the Builder can be dropped if the append fails.
type Builder struct {
	ix      Index
	own     *owner
	entries []drivers.Entry
	events  []*Event
	leases  []int64 // the ids of the leases that were granted, renewed, checkpointed or revoked
	garbage []Freed // superseded entries that are not in ix.garbage yet
	record  Record  // the decoded entry being loaded
	loading int64   // the position of that entry
	collect bool    // whether to record events and compactions
	authAt  int64   // see AuthChangedAt

	compactions []Compaction
	keeper      lineageKeeper
}

// Edit returns a builder that starts from ix. If the argument is true, the builder records the events and compactions that it applies.
func (ix *Index) Edit(collect bool) *Builder {
	b := &Builder{ix: *ix, own: new(owner), collect: collect}
	// Another builder may share these arrays. Clip the slices, so that an append makes a copy.
	b.ix.marks, b.ix.bulks = slices.Clip(ix.marks), slices.Clip(ix.bulks)
	return b
}

// Index returns the index as built so far. The builder stays usable.
func (b *Builder) Index(end drivers.End) *Index {
	b.ix.garbage, b.garbage = b.ix.garbage.grow(b.garbage), nil
	ix := b.ix
	ix.End = end
	b.ix.End = end
	b.own = new(owner)
	return &ix
}

// snapshot returns the index as built so far. The index includes the builder's changes, but its End is still before the new entries.
func (b *Builder) snapshot() *Index {
	ix := b.ix
	b.own = new(owner)
	return &ix
}

// End returns the log end that was last passed to Builder.Index. If that method was never called, End returns the end of the original
// index.
func (b *Builder) End() drivers.End { return b.ix.End }

// Rev returns the revision as built so far.
func (b *Builder) Rev() int64 { return b.ix.Rev }

// Keys is the number of live keys as built so far.
func (b *Builder) Keys() int { return b.ix.keys.total() }

// Events returns the changes made so far, in order.
func (b *Builder) Events() []*Event { return b.events }

// AuthChangedAt returns the store's revision at the time of the builder's first change of users, roles or authentication. It returns 0
// if the builder has made no such change.
func (b *Builder) AuthChangedAt() int64 { return b.authAt }

// Compactions returns the compactions made so far, in order.
func (b *Builder) Compactions() []Compaction { return b.compactions }

// Leases returns the ids of the leases that were granted, renewed, checkpointed or revoked.
func (b *Builder) Leases() []int64 { return b.leases }

// Entries returns the entries made so far. They must be appended directly after the index's end.
func (b *Builder) Entries() []drivers.Entry { return b.entries }

// next is the position that the next new entry will have.
func (b *Builder) next() int64 { return b.ix.End.Position + int64(len(b.entries)) + 1 }

func (b *Builder) emit(kind uint8, meta, value []byte) int64 {
	pos := b.next()
	b.entries = append(b.entries, drivers.Entry{Position: pos, Kind: kind, Meta: meta, Value: value})
	b.noteBulk(&b.entries[len(b.entries)-1])
	return pos
}

// Load applies entries read from the log. It does not need their values.
func (b *Builder) Load(entries []drivers.Entry) error {
	for i := range entries {
		if err := b.load(&entries[i]); err != nil {
			return fmt.Errorf("entry at position %d: %w", entries[i].Position, err)
		}
	}
	return nil
}

func (b *Builder) load(e *drivers.Entry) error {
	r := &b.record
	b.loading = e.Position
	if err := r.decode(e); err != nil {
		return err
	}
	b.noteBulk(e)
	switch e.Kind {
	case KindPut, KindPutBy:
		b.applyPut(r.Changes[0].Key, r.Changes[0].Version, e.Value)
	case KindDelete, KindDeleteBy:
		for i := range r.Changes {
			b.applyDelete(r.Changes[i].Key, r.Changes[i].Version)
		}
	case KindLease:
		b.applyLease(*r.Lease)
	case KindLeaseRevoked:
		b.applyRevoked(r.Revoked, e.Position)
	case KindCompaction:
		b.applyCompaction(r.Compact, e.Position)
	case KindAlarm:
		b.applyAlarm(*r.Alarm, r.Raised)
	case KindMember, KindJoined:
		b.applyMember(r.Member)
	case KindUser:
		b.applyUser(r.User)
	case KindRole:
		b.applyRole(r.Role)
	case KindAuth:
		b.applyAuthentication(r.Auth)
	case KindQuota:
		b.applyQuota(*r.Quota, e.Position)
	case KindMarker:
		b.applyMarker(r.Marker, e.Position)
	case KindStandby:
		b.applyStandby(e.Meta, e.Position)
	case KindBarrier:
		if id, ok := decodeIdentity(e.Meta); ok {
			b.applyIdentity(id, e.Position)
			break
		}
		if size, ok := decodeSize(e.Meta); ok {
			b.applySize(size, e.Position)
			break
		}
		if rest, ok := decodeRest(e.Meta); ok {
			b.applyRest(rest, e.Position)
			break
		}
		if home, ok := HomeIn(e); ok {
			b.applyHome(home, e.Position)
			break
		}
		if b.applyDescent(e.Meta, e.Position) || b.applyInventory(e.Meta, e.Position) || b.applyTrust(e.Meta, e.Position) ||
			b.applyStandby(e.Meta, e.Position) {
			break
		}
		if len(e.Meta) == 1 && e.Meta[0] == restoredMeta {
			b.ix.Begun = b.ix.Compact
		}
		b.discard(e.Position)
	}
	return nil
}

func (b *Builder) applyPut(key string, v Version, value []byte) {
	old := b.change(key, v, value)
	known := old != nil
	if known && old.Lease != v.Lease && old.Lease != 0 && !old.Tombstone() {
		b.detach(old.Lease, key)
	}
	if v.Lease != 0 && (!known || old.Tombstone() || old.Lease != v.Lease) {
		b.attach(v.Lease, key)
	}
}

func (b *Builder) applyDelete(key string, v Version) {
	// The key may be unknown because its put was already scrubbed. Record the tombstone anyway. A later call of Prune then finds the
	// tombstone, and frees its log entry.
	if old := b.change(key, v, nil); old != nil && old.Lease != 0 {
		b.detach(old.Lease, key)
	}
}

// change makes v the newest version of key. It returns the key's previous version, or nil.
func (b *Builder) change(key string, v Version, value []byte) *Version {
	var old record
	b.ix.keys = b.ix.keys.update(b.own, key, func(rec record) record {
		old = rec
		return rec.with(v)
	})
	b.advance(v.Main, v.Position)
	if b.collect {
		ev := &Event{Key: key, Value: value, Version: v}
		if old.Version != nil {
			// As in etcd, Prev is the version before this revision, even if the revision changed the key twice.
			if prev := old.at(v.Main - 1); prev != nil && !prev.Tombstone() {
				if ev.Replaces = prev; prev != old.Version {
					ev.Replaces = new(*prev)
				}
			}
		}
		b.events = append(b.events, ev)
	}
	return old.Version
}

// advance raises the current revision. Every markEvery revisions, it also records the revision's log position in ix.marks.
func (b *Builder) advance(main, pos int64) {
	if main <= b.ix.Rev {
		return
	}
	b.ix.Rev = main
	if n := len(b.ix.marks); n == 0 || main-b.ix.marks[n-1].rev >= markEvery {
		b.ix.marks = append(b.ix.marks, mark{main, pos})
	}
}

func (b *Builder) applyLease(l Lease) {
	b.leases = append(b.leases, l.ID)
	l.Grant = l.position
	if l.Remaining == 0 {
		l.renewal = l.position
	}
	if old := b.ix.leaseOrPlaceholder(l.ID); old != nil {
		l.keys = old.keys
		if l.Remaining > 0 {
			l.renewal = old.renewal
		}
		if old.Grant != 0 {
			l.Grant = old.Grant
		}
		if old.position != 0 {
			b.discard(old.position)
		}
	}
	b.setLease(&l)
}

func (b *Builder) applyRevoked(id, pos int64) {
	b.leases = append(b.leases, id)
	if l := b.ix.leaseOrPlaceholder(id); l != nil {
		if l.position != 0 {
			b.discard(l.position)
		}
		if l.KeyCount() > 0 {
			// An older version could revoke a lease and leave some of its keys. Those keys keep a placeholder, as they do after a load.
			b.setLease(&Lease{ID: id, keys: l.keys})
		} else {
			b.ix.leases = b.ix.leases.del(b.own, leaseKey(id))
		}
	}
	b.discard(pos)
}

func (b *Builder) applyCompaction(rev, pos int64) {
	if b.ix.compactPos != 0 {
		b.discard(b.ix.compactPos)
	}
	if b.collect {
		b.compactions = append(b.compactions, Compaction{Before: b.ix.Compact, Revision: rev})
	}
	b.ix.Compact, b.ix.compactPos = rev, pos
	b.compactMarkers(rev)
	// During a load, Rev can be below the compact revision. That happens if the last changes were deletes, and their entries were
	// scrubbed. So raise Rev to the compact revision.
	b.ix.Rev = max(b.ix.Rev, rev)
}

// Alarms is like Index.Alarms, with the builder's changes.
func (b *Builder) Alarms() []Alarm { return b.ix.alarms }

func (b *Builder) applyAlarm(a Alarm, on bool) {
	alarms := slices.Clone(b.ix.alarms)
	if i := b.ix.findAlarm(a); i >= 0 {
		b.discard(alarms[i].position)
		alarms = slices.Delete(alarms, i, i+1)
	}
	if on {
		alarms = append(alarms, a)
	} else {
		b.discard(a.position)
	}
	b.ix.alarms = alarms
}

// discard marks the entry at pos as garbage, and records which entry superseded it. During a load, that is the entry being loaded.
// Otherwise it is the last entry that the builder emitted.
func (b *Builder) discard(pos int64) {
	b.garbage = append(b.garbage, Freed{Position: pos, By: max(b.loading, b.next()-1), Size: b.takeBulk(pos), Keyless: true})
}

// An entry that changes no key is usually tiny. Some are not: a Barrier with Room, a long lineage, an inventory, the record of trust, or
// a large role. The retention must know their sizes when they are superseded, or it would let them fill the quota. So the index
// remembers the size of each such entry until then.

// minBulk is the smallest size that is remembered. A smaller entry weighs about as much as the overhead of its row.
const minBulk = 256

// bulk is the size of the large entry at a position.
type bulk struct{ position, size int64 }

// plainMeta is the first byte of the Entry.Meta of a KindBarrier entry that holds nothing. The size of its value may follow, because a
// load reads no values. Versions up to 0.5 ignore that number.
const plainMeta = 0

func (b *Builder) writeBarrier(room int) {
	meta := []byte{plainMeta}
	if room > 0 {
		meta = appendInts(meta, int64(room))
	}
	b.discard(b.emit(KindBarrier, meta, make([]byte, room)))
}

// sizeOf returns the size of an entry that changes no key. It does not need the value.
func sizeOf(e *drivers.Entry) int64 {
	var room int64
	if e.Kind == KindBarrier && len(e.Meta) > 1 && e.Meta[0] == plainMeta && decodeInts(e.Meta[1:], &room) == nil {
		return room
	}
	return int64(len(e.Meta))
}

// noteBulk is called for each entry, in the order of the log, before it is applied.
func (b *Builder) noteBulk(e *drivers.Entry) {
	if !changesKeys(e.Kind) {
		if size := sizeOf(e); size >= minBulk {
			b.ix.bulks = append(b.ix.bulks, bulk{e.Position, size})
		}
	}
}

// takeBulk forgets the entry at a position, and returns its size. That is 0 for a small entry.
func (b *Builder) takeBulk(position int64) int64 {
	all := b.ix.bulks
	i, found := slices.BinarySearchFunc(all, position, func(x bulk, p int64) int { return cmp.Compare(x.position, p) })
	if !found {
		return 0
	}
	b.ix.bulks = slices.Concat(all[:i], all[i+1:])
	return all[i].size
}

// A marker raises the current revision by any amount, and changes no key. `etcdutl snapshot restore --bump-revision` writes one, so
// that new revisions are higher than any revision that clients have seen. etcd stores a marker as an empty row: a version of the empty
// key. Clients cannot read that row, but HashKV includes it. The index holds a marker until a compaction frees it.

type marker struct{ rev, pos int64 }

// Bump is an internal request that raises the revision by a positive amount, and compacts at the new revision. Clients must then list
// again. Only root may send it.
type Bump struct {
	By int64
	// Above, if set, is a revision that another history has reached. The raise then counts from there if that is higher, and the request
	// does nothing if an earlier raise has passed it.
	Above int64
}

// Skip is an internal request that raises the revision to To, unless the store has reached it. Unlike Bump it keeps the history.
// It is for revisions that clients may have seen, but that have changed no key.
type Skip struct{ To int64 }

// Raised returns the revision to which the store was last raised, or 0.
func (ix *Index) Raised() int64 {
	if len(ix.markers) == 0 {
		return 0
	}
	return ix.markers[len(ix.markers)-1].rev
}

// maxRaised leaves revisions for later writes.
const maxRaised = math.MaxInt64 / 4 * 3

func (ev *evaluator) skip(r *Skip) error {
	b := ev.b
	if r.To > maxRaised {
		return fmt.Errorf("the revision cannot be raised to %d", r.To)
	}
	if r.To > b.ix.Rev {
		b.beforeOwnRevision(r.To)
		b.applyMarker(r.To, b.emit(KindMarker, appendInts(nil, r.To), nil))
	}
	return nil
}

func (ev *evaluator) bump(r *Bump) error {
	b := ev.b
	if r.Above > 0 && r.Above < b.ix.Raised() {
		return nil
	}
	from := max(b.ix.Rev, r.Above)
	if r.By <= 0 || r.By > maxRaised-from {
		return fmt.Errorf("revision %d cannot be raised by %d", from, r.By)
	}
	rev := from + r.By
	b.beforeOwnRevision(rev)
	b.applyMarker(rev, b.emit(KindMarker, appendInts(nil, rev), nil))
	b.applyCompaction(rev, b.emit(KindCompaction, appendInts(nil, rev), nil))
	return nil
}

func (b *Builder) applyMarker(rev, pos int64) {
	b.ix.markers = append(slices.Clip(b.ix.markers), marker{rev, pos})
	b.advance(rev, pos)
}

// compactMarkers discards all markers up to rev, except the last of them.
func (b *Builder) compactMarkers(rev int64) {
	if last := lastMarker(b.ix.markers, rev); last > 0 {
		for _, m := range b.ix.markers[:last] {
			b.discard(m.pos)
		}
		b.ix.freedMarkers = slices.Concat(b.ix.freedMarkers, b.ix.markers[:last])
		b.ix.markers = slices.Clone(b.ix.markers[last:])
	}
}

// lastMarker returns the index of the last marker up to rev, or -1.
func lastMarker(markers []marker, rev int64) int {
	n, _ := slices.BinarySearchFunc(markers, rev+1, func(m marker, rev int64) int { return cmp.Compare(m.rev, rev) })
	return n - 1
}

// keptMarker reports whether the marker at revision main survives a compaction at rev.
func (ix *Index) keptMarker(main, rev int64) bool {
	if main > rev {
		return true
	}
	last := lastMarker(ix.markers, rev)
	return last >= 0 && ix.markers[last].rev == main
}
