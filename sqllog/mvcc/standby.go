package mvcc

import (
	"errors"
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
)

// Phase says how far a standby has come.
type Phase uint8

// The phases are stored on disk. The zero Phase belongs to a store that has never been a standby.
const (
	// Copying means that the keys are a mix of two states. Only a read at Standby.Whole is of use.
	Copying Phase = 1
	// Following means that the store is equal to its source at the store's revision.
	Following Phase = 2
	// Cutting is like Following, while an attempt at a cutover runs.
	Cutting Phase = 3
	// Owner means that the store has taken over from its source, and is an ordinary store.
	Owner Phase = 4
)

// Standby is the record of a store that copies another one. internal/standby/DESIGN.md has its rules. Only a Mirror changes it.
//
// A KindStandby entry holds the record, so versions without standbys refuse the log. A barrier holds the record of an Owner, so those
// versions can open the store again once the earlier records are scrubbed.
type Standby struct {
	Phase Phase
	// ID is a random number that tells this standby's fences from those of others.
	ID uint32
	// Attempt numbers the attempts at a cutover, from 1.
	Attempt uint16
	// PauseMs is how long the attempt may take. It is set only while Cutting.
	PauseMs int64
	// Source is the cluster ID of the source.
	Source uint64
	// Whole is the revision of the last whole copy, or 0 if there was none. It is set only while Copying.
	Whole int64
	// Seen is the source's revision when Diverged was set. Clients may have seen it, although the copy has not.
	Seen int64
	// Raised is the revision that the last Bump would have led to. It settles a loss, as a raised revision does in another store.
	Raised int64
	// Unfenced is set in an Owner that has taken over without its source, until it has fenced the source.
	Unfenced bool
	// Diverged says why the store no longer follows its source.
	Diverged string
}

// Active reports whether the source still owns the store.
func (s Standby) Active() bool { return s.Phase != 0 && s.Phase != Owner }

// Standby returns the store's record. It is zero if there is none.
func (ix *Index) Standby() Standby { return ix.standby }

// Empty reports whether no client has changed the store.
func (ix *Index) Empty() bool {
	return ix.Rev == 1 && ix.AuthRev == 1 && ix.QuotaCount() == 0 && ix.leases.total() == 0
}

// ErrCopying is the error of CheckWhole.
var ErrCopying = errors.New("the standby is copying its source")

// CheckWhole returns an error if the keys are a mix of two states.
func (ix *Index) CheckWhole() error { return ix.standby.CheckWhole(ix.Rev) }

// CheckWhole is like Index.CheckWhole, for a store with this record and the given revision.
func (s Standby) CheckWhole(revision int64) error {
	switch {
	case s.Phase != Copying, s.Whole == revision:
		return nil
	case s.Whole == 0:
		return fmt.Errorf("%w, and has no whole copy yet", ErrCopying)
	default:
		return fmt.Errorf("%w again: its last whole copy is at revision %d", ErrCopying, s.Whole)
	}
}

// ForSnapshot returns the index, or the error of CheckWhole. A half copy that has stopped for good will never be whole again. For that
// the result has the revision of the last whole copy, and is of use only to NewDump and for the state besides the keys.
func (ix *Index) ForSnapshot() (*Index, error) {
	if s := ix.standby; s.Phase == Copying && s.Diverged != "" && s.Whole > 0 {
		whole := *ix
		whole.Rev = s.Whole
		return &whole, nil
	}
	return ix, ix.CheckWhole()
}

// The Meta of a record, in both kinds of entries: standbyMeta, standbyVersion, the numbers, and the text of Diverged.
const (
	standbyMeta    = 9
	standbyVersion = 1
)

func (s Standby) entry() drivers.Entry {
	meta := appendInts([]byte{standbyMeta, standbyVersion},
		int64(s.Phase), int64(s.ID), int64(s.Attempt), s.PauseMs, int64(s.Source), s.Whole, s.Seen, s.Raised, flag(s.Unfenced))
	e := drivers.Entry{Kind: KindBarrier, Meta: append(meta, s.Diverged...)}
	if s.Active() {
		e.Kind = KindStandby
	}
	return e
}

// HoldsOwner reports whether an entry is a barrier with the record of an Owner. A backup without it would stay a standby for ever.
func HoldsOwner(e *drivers.Entry) bool {
	return e.Kind == KindBarrier && len(e.Meta) > 0 && e.Meta[0] == standbyMeta
}

// StandbyIn returns the record in an entry, or the zero record if it holds none.
func StandbyIn(e *drivers.Entry) Standby {
	if e.Kind == KindStandby || e.Kind == KindBarrier {
		if s, ok := decodeStandby(e.Meta); ok {
			return s
		}
	}
	return Standby{}
}

// decodeStandby returns false if meta holds no record of this version.
func decodeStandby(meta []byte) (_ Standby, ok bool) {
	if len(meta) < 2 || meta[0] != standbyMeta || meta[1] != standbyVersion {
		return Standby{}, false
	}
	d := decoder{buf: meta[2:]}
	s := Standby{
		Phase: Phase(d.int()), ID: uint32(d.int()), Attempt: uint16(d.int()), PauseMs: d.int(), Source: uint64(d.int()),
		Whole: d.int(), Seen: d.int(), Raised: d.int(), Unfenced: d.int() == 1,
	}
	s.Diverged = string(d.buf)
	return s, !d.bad && s.Phase <= Owner
}

// EncodeOwner returns the record of an Owner for a snapshot, and nil for any other record. A copy that is restored is no standby.
func (s Standby) EncodeOwner() []byte {
	if s.Phase != Owner {
		return nil
	}
	return s.entry().Meta
}

// DecodeOwner is the inverse of EncodeOwner. It returns the zero record for any other data.
func DecodeOwner(data []byte) Standby {
	if s, ok := decodeStandby(data); ok && s.Phase == Owner {
		return s
	}
	return Standby{}
}

// applyStandby reports whether an entry holds a record.
func (b *Builder) applyStandby(meta []byte, position int64) bool {
	s, ok := decodeStandby(meta)
	if !ok {
		return false
	}
	if b.ix.standbyPos != 0 {
		b.discard(b.ix.standbyPos)
	}
	b.ix.standby, b.ix.standbyPos = s, position
	return true
}

func (b *Builder) writeStandby(s Standby) {
	if s != b.ix.standby {
		e := s.entry()
		b.applyStandby(e.Meta, b.emit(e.Kind, e.Meta, nil))
	}
}

// A fence stops the writes and the expiries of a source at all its members. Reads go on. A fence is a CORRUPT alarm, because etcd has
// no other. Its member ID is a mark: a tag of 16 bits, Standby.ID and Standby.Attempt. Another format needs another tag.
const (
	fenceTag  = 0x4631 // "F1"
	attemptOf = math.MaxUint16
)

// Fence returns the mark of the record's last attempt.
func (s Standby) Fence() uint64 { return fenceTag<<48 | uint64(s.ID)<<16 | uint64(s.Attempt) }

// AttemptOf returns the attempt of this standby that a mark belongs to. It returns false for any other member ID.
func (s Standby) AttemptOf(mark uint64) (attempt uint16, ok bool) {
	return uint16(mark), mark|attemptOf == s.Fence()|attemptOf
}

// IsFence reports whether a member ID has the form of a mark. So does the ID of one real member in 65,536.
func IsFence(member uint64) bool { return member>>48 == fenceTag }

// Fenced reports whether a standby has fenced this store.
func (ix *Index) Fenced() bool { return slices.ContainsFunc(ix.alarms, ix.isFence) }

func (ix *Index) isFence(a Alarm) bool {
	return a.Type == int32(pb.AlarmType_CORRUPT) && IsFence(a.Member) && ix.MemberByID(a.Member) == nil && !ix.Removed(a.Member)
}

// standbyTakes reports whether a standby evaluates a request. It takes only those that concern its own servers.
func standbyTakes(request any) bool {
	switch request.(type) {
	case *Mirror, *Bump, *pb.AlarmRequest, *Barrier, *Identity, *Inventory, *SwapTrust, *WantedSize, *Resize, *Rest, *Waive, *Home,
		*Member, *Founding, *Bootstrap, *AddMember, *RemoveMember, *PromoteMember, *UpdateMember, *PublishMember:
		return true
	}
	return false
}

// bumpStandby takes the place of a Bump, which follows a loss of the end of the log. A copy needs no higher revision, because no
// client has read it. But once an attempt was made, the lost end may have had the cutover, so the copy stops until an operator decides.
// The phase does not tell: a server may have given the attempt up before the loss was noticed.
func (b *Builder) bumpStandby(by int64) {
	s := b.ix.standby
	s.Raised = max(s.Raised, b.ix.Rev+by)
	if s.Attempt > 0 && s.Diverged == "" {
		s.Diverged = "the standby has lost the end of its log after a cutover was begun, so it may have been the owner already"
	}
	b.writeStandby(s)
}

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
