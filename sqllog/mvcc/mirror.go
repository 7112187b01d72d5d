package mvcc

import (
	"errors"
	"fmt"
	"slices"
)

// Mirror is the internal request by which a standby takes in what its source has done, and changes its record. Its parts take effect
// in the order of the fields. The response is nil.
//
// The request fails with ErrOutdated unless the store is as Expect and After say. It fails with ErrUnfit if the changes do not continue
// the copy.
type Mirror struct {
	// Expect is the store's record. Unless Next is set, only Diverged and Phase count, and Following and Cutting count as the same.
	Expect Standby
	// After is the store's revision, or 0 for any.
	After int64

	// Leases are added, or get their TTL corrected.
	Leases []Lease
	// Changes are whole revisions in order. A change without a key is a marker. Their Size and Position are ignored.
	// While Copying they may skip revisions and versions.
	Changes []Event
	// AllLeases says that Leases is complete. Other leases are dropped, unless they have keys.
	AllLeases bool
	// Compact is the source's compact revision, or 0. It ends the phase Copying if Next says so.
	Compact int64
	// Quotas are set.
	Quotas []Quota
	// Raise, if above 0, is added to the revision as by Bump. It begins a generation of the lineage.
	Raise int64
	// Next replaces the record. The change to Owner gives each lease its whole TTL.
	Next *Standby
}

// The errors of a Mirror.
var (
	ErrOutdated = errors.New("the standby has changed meanwhile")
	ErrUnfit    = errors.New("the source's changes do not continue the copy")
)

// unknownTTL is the TTL in seconds of a lease that had ended at the source before the standby could look it up.
const unknownTTL = 60

func (ev *evaluator) mirror(m *Mirror) error {
	b := ev.b
	was := b.ix.standby
	if !m.fits(&b.ix) {
		return ErrOutdated
	}
	for _, l := range m.Leases {
		if old := b.ix.Lease(l.ID); old == nil || old.TTL != l.TTL {
			ev.writeLease(Lease{ID: l.ID, TTL: l.TTL})
		}
	}
	for changes := m.Changes; len(changes) > 0; {
		n := slices.IndexFunc(changes, func(c Event) bool { return c.Main != changes[0].Main })
		if n < 0 {
			n = len(changes)
		}
		if err := ev.mirrorRevision(changes[:n]); err != nil {
			return err
		}
		changes = changes[n:]
	}
	if m.AllLeases {
		b.dropLeasesExcept(m.Leases)
	}
	if err := b.mirrorCompaction(m); err != nil {
		return err
	}
	for i := range m.Quotas {
		if _, err := ev.setQuota(&m.Quotas[i]); err != nil {
			return err
		}
	}
	if m.Raise > 0 {
		if err := ev.fork(m.Raise); err != nil {
			return err
		}
	}
	if m.Next == nil {
		return nil
	}
	if was.Active() && m.Next.Phase == Owner {
		// Each lease gets a new entry. That restarts its time on all servers, and makes any earlier Expire outdated.
		for _, l := range slices.Collect(b.ix.Leases()) {
			ev.writeLease(Lease{ID: l.ID, TTL: l.TTL})
		}
	}
	b.writeStandby(*m.Next)
	return nil
}

func (m *Mirror) fits(ix *Index) bool {
	switch s := ix.standby; {
	case m.After != 0 && m.After != ix.Rev:
		return false
	case m.Next != nil:
		return s == m.Expect && (s.Phase != 0 || ix.Empty())
	default:
		return s.Active() && s.Diverged == m.Expect.Diverged && (s.Phase == Copying) == (m.Expect.Phase == Copying)
	}
}

// mirrorRevision applies the changes of one revision.
func (ev *evaluator) mirrorRevision(changes []Event) error {
	b := ev.b
	main, exact := changes[0].Main, b.ix.standby.Phase != Copying
	if main <= b.ix.Rev || exact && main != b.ix.Rev+1 {
		return fmt.Errorf("%w: revision %d follows revision %d", ErrUnfit, main, b.ix.Rev)
	}
	b.beforeClientWrite()
	for len(changes) > 0 {
		c, n := &changes[0], 1
		switch {
		case c.Key == "":
			b.applyMarker(main, b.emit(KindMarker, appendInts(nil, main), nil))
		case c.Tombstone():
			keys := leadingDeletes(changes)
			if i := slices.IndexFunc(keys, func(key string) bool { return b.ix.Get(key, main) == nil }); exact && i >= 0 {
				return fmt.Errorf("%w: revision %d deletes the key %.200q, which the copy lacks", ErrUnfit, main, keys[i])
			}
			n = b.mirrorDeletes(&c.Version, keys)
		case exact && !c.follows(b.ix.Get(c.Key, main)):
			return fmt.Errorf("%w: revision %d has version %d of the key %.200q, and the copy lacks the one before", ErrUnfit, main, c.Count, c.Key)
		default:
			if c.Lease != 0 && b.ix.Lease(c.Lease) == nil {
				ev.writeLease(Lease{ID: c.Lease, TTL: unknownTTL})
			}
			v := c.Version
			v.Size = int32(len(c.Value))
			v.Position = b.emit(KindPut, appendPut(nil, c.Key, &v), c.Value)
			b.applyPut(c.Key, v, c.Value)
		}
		changes = changes[n:]
	}
	return nil
}

// follows reports whether v is the next version after prev, which may be nil (I4).
func (v *Version) follows(prev *Version) bool {
	if prev == nil {
		return v.Count == 1 && v.Create == v.Main
	}
	return v.Count == prev.Count+1 && v.Create == prev.Create
}

// leadingDeletes returns the keys of the first changes, as far as they may share an entry.
func leadingDeletes(changes []Event) []string {
	keys, size := []string{changes[0].Key}, 0
	for _, c := range changes[1:] {
		size += len(c.Key)
		if !c.Tombstone() || c.Sub != changes[0].Sub+int32(len(keys)) || c.Key <= keys[len(keys)-1] || size > maxDeleteMeta {
			break
		}
		keys = append(keys, c.Key)
	}
	return keys
}

// mirrorDeletes writes one entry, and returns how many of the keys it has taken.
func (b *Builder) mirrorDeletes(first *Version, keys []string) int {
	meta, n := appendDelete(nil, first.Main, first.Sub, keys)
	position := b.emit(KindDelete, meta, nil)
	for i, key := range keys[:n] {
		b.applyDelete(key, Version{Main: first.Main, Sub: first.Sub + int32(i), Position: position})
	}
	return n
}

func (b *Builder) dropLeasesExcept(live []Lease) {
	keep := make(map[int64]bool, len(live))
	for _, l := range live {
		keep[l.ID] = true
	}
	for _, l := range slices.Collect(b.ix.Leases()) {
		if !keep[l.ID] && l.KeyCount() == 0 {
			b.applyRevoked(l.ID, b.emit(KindLeaseRevoked, appendInts(nil, l.ID), nil))
		}
	}
}

// mirrorCompaction compacts the copy. While Copying, only the request that makes the copy whole may do so: until then the
// history holds the last whole copy.
func (b *Builder) mirrorCompaction(m *Mirror) error {
	copying := b.ix.standby.Phase == Copying
	switch {
	case m.Compact <= max(b.ix.Compact, 0):
		return nil
	case copying && (m.Next == nil || m.Compact < b.ix.Rev), !copying && m.Compact > b.ix.Rev:
		return ErrOutdated
	}
	if copying {
		b.beforeClientWrite() // the compaction may raise the revision
	}
	b.applyCompaction(m.Compact, b.emit(KindCompaction, appendInts(nil, m.Compact), nil))
	if copying {
		b.ix.Begun = m.Compact
		b.discard(b.emit(KindBarrier, []byte{restoredMeta}, nil))
	}
	return nil
}

// fork raises the revision of a store that goes on without the last writes of its source. The lineage notes that like a restore.
func (ev *evaluator) fork(by int64) error {
	b := ev.b
	if err := ev.bump(&Bump{By: by}); err != nil {
		return err
	}
	if k := &b.keeper; k.newGeneration != nil {
		b.writeLineage(b.ix.descent.at(b.ix.Rev).Restore(b.ix.Rev).Begin(k.newGeneration(), b.ix.Rev), b.ix.Rev)
	}
	return nil
}
