package mvcc

import (
	"errors"
	"iter"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Index is an immutable snapshot of the store, without the values. The index has the log position of each value, so a request can fetch
// the values that it needs from the log. The zero Index is not usable: call [NewIndex].
type Index struct {
	// End is the end of the log at the time of this snapshot.
	End drivers.End
	// Rev is the current revision; an empty store is at 1.
	Rev int64
	// Compact is the compact revision: -1 if the store was never compacted.
	// The index can serve a read at revision r if Compact <= r <= Rev (invariant I6).
	Compact int64
	// Begun is the compact revision of the etcd snapshot that the log was restored from. Up to that revision, the log has only the
	// versions that survived the compaction. Begun is 0 if the log contains no entry that records a restore.
	Begun int64
	// AuthRev is the auth revision. It starts at 1, and rises by 1 with each request that changes users or roles, or turns
	// authentication off (invariant I11).
	AuthRev int64

	keys   tree[record]
	leases tree[*Lease]
	users  tree[*User]
	roles  tree[*Role]
	auth   *Authentication // nil if authentication is off
	rights *rightsCache
	alarms []Alarm
	quotas *quotaTable // nil if there are none
	// markers are the entries that only raise the revision (builder.go), in ascending order.
	markers []marker
	// freedMarkers are the older markers in garbage. The hash of an earlier compaction may still need them.
	freedMarkers []marker
	// bulks has the large entries without a key that are not superseded yet (builder.go), in ascending order.
	bulks []bulk

	// These two lists hold the current and the removed members (invariant I12), sorted by id.
	members []*Member
	removed []*Member
	cluster uint64

	// If the newest auth entry is a removal, authRemoval is that entry's position. Otherwise the field is 0. A removal deletes a user or
	// role, or turns authentication off.
	authRemoval int64

	// identityPos is the position of the entry that set the identity.
	identity    Identity
	identityPos int64
	// sizePos is the position of the entry that set the wanted size.
	size    WantedSize
	sizePos int64
	// inventories has one element for each BackupKind.
	inventories [backupKinds]loggedText
	trust       loggedText
	// standbyPos is the position of the entry that holds standby.
	standby    Standby
	standbyPos int64
	// restPos is the position of the entry that holds rest.
	rest    *Rest
	restPos int64
	// homePos is the position of the entry that holds home.
	home    HomeRecord
	homePos int64
	// descent has the lineage, unless it is pending.
	descent descent
	pending *lineage.Pending

	// compactPos is the position of the entry that set Index.Compact.
	compactPos int64
	// garbage lists log entries that newer entries have superseded, such as old states of leases. Puts and deletes are not listed.
	garbage *freedList
	// marks is a sparse map from revisions to log positions, in ascending order.
	marks []mark
}

// Alarm is an alarm that a member has raised.
type Alarm struct {
	Member   uint64
	Type     int32 // an etcdserverpb.AlarmType
	position int64
}

// freedList is an immutable linked list of slices. A longer list shares the nodes of the list that it extends.
type freedList struct {
	freed []Freed
	below *freedList
	total int
}

func (h *freedList) size() int {
	if h == nil {
		return 0
	}
	return h.total
}

func (h *freedList) grow(freed []Freed) *freedList {
	if len(freed) == 0 {
		return h
	}
	return &freedList{freed, h, h.size() + len(freed)}
}

// mark records that the first change of revision rev is at position pos.
type mark struct{ rev, pos int64 }

// markEvery is the minimum number of revisions between two elements of Index.marks.
const markEvery = 256

// record holds the versions of a key. The zero value has none. The newest version has no pointer, which spares the garbage collector.
type record struct {
	*Version
	older *past
}

// with returns the record with a newer version.
func (r record) with(v Version) record {
	if r.Version == nil {
		return record{Version: &v}
	}
	return record{&v, push(*r.Version, r.older)}
}

func (r record) weight() int {
	if r.Count == 0 {
		return 0
	}
	return 1
}

// past is an older version of a key. The versions form a list, newest first. The pointer "jump" skips several versions, so finding a
// revision takes logarithmic time (Myers, "An applicative random-access stack", 1983).
type past struct {
	Version
	prev, jump *past
	depth      int32
}

func push(v Version, prev *past) *past {
	p := &past{Version: v, prev: prev}
	if prev == nil {
		return p
	}
	p.depth = prev.depth + 1
	p.jump = prev
	if j := prev.jump; j != nil && j.jump != nil && prev.depth-j.depth == j.depth-j.jump.depth {
		p.jump = j.jump
	}
	return p
}

// at returns the key's version at revision rev, or nil. The version may be a tombstone.
func (r record) at(rev int64) *Version {
	if r.Main <= rev {
		return r.Version
	}
	if p := r.older.at(rev); p != nil {
		return &p.Version
	}
	return nil
}

// at returns the newest version of the list that is at or below rev, or nil. The list may be nil.
func (p *past) at(rev int64) *past {
	for p != nil && p.Main > rev {
		if p.jump != nil && p.jump.Main > rev {
			p = p.jump
		} else {
			p = p.prev
		}
	}
	return p
}

// NewIndex returns the index of an empty log.
func NewIndex() *Index { return &Index{Rev: 1, Compact: -1, AuthRev: 1, rights: new(rightsCache)} }

// Get returns the live version of key at revision rev, or nil.
func (ix *Index) Get(key string, rev int64) *Version {
	r, ok := ix.keys.get(key)
	if !ok {
		return nil
	}
	if v := r.at(rev); v != nil && !v.Tombstone() {
		return v
	}
	return nil
}

// Scan yields the live keys of r at revision rev in order, with their versions.
func (ix *Index) Scan(r Range, rev int64) iter.Seq2[string, *Version] {
	return func(yield func(string, *Version) bool) {
		if r.single() {
			if v := ix.Get(r.Start, rev); v != nil {
				yield(r.Start, v)
			}
			return
		}
		if rev >= ix.Rev {
			for k, rec := range ix.keys.live(r) {
				if !yield(k, rec.Version) {
					return
				}
			}
			return
		}
		var j joiner
		for k, rec := range ix.keys.items(r) {
			if v := rec.at(rev); v != nil && !v.Tombstone() && !yield(j.join(k), v) {
				return
			}
		}
	}
}

// Count returns the number of live keys in r at rev. It costs two tree lookups, and one more for each key that was created or deleted
// since. Each page of a list counts the rest of the list, so a scan would take quadratic time.
func (ix *Index) Count(r Range, rev int64) int64 {
	if ix.keys.root == nil || !r.beforeEnd(r.Start) {
		return 0
	}
	return int64(countAt(ix.keys.root, r, rev))
}

func countAt(n *node[record], r Range, rev int64) (count int) {
	if r == Everything && n.steady <= rev {
		return n.total
	}
	if n.leaf() {
		from, to := n.keys.within(r)
		for _, rec := range n.vals[from:to] {
			if v := rec.at(rev); v != nil && !v.Tombstone() {
				count++
			}
		}
		return count
	}
	first, last := n.span(r)
	if first == last {
		return countAt(n.kids[first], r, rev)
	}
	for _, kid := range n.kids[first+1 : last] {
		count += countAt(kid, Everything, rev)
	}
	return count + countAt(n.kids[first], Range{Start: r.Start}, rev) + countAt(n.kids[last], Range{End: r.End}, rev)
}

// Puts yields every version in the index that has a value, with its key. The versions of a key come newest first.
func (ix *Index) Puts() iter.Seq2[string, *Version] {
	return func(yield func(string, *Version) bool) {
		for key, rec := range ix.keys.all(Everything) {
			if !rec.Tombstone() && !yield(key, rec.Version) {
				return
			}
			for p := rec.older; p != nil; p = p.prev {
				if !p.Tombstone() && !yield(key, &p.Version) {
					return
				}
			}
		}
	}
}

// Keys is the number of live keys.
func (ix *Index) Keys() int64 { return int64(ix.keys.total()) }

// PrevVersion returns the key's version just before the given revision. It returns nil if the key did not exist then, or if that
// earlier revision is compacted.
func (ix *Index) PrevVersion(key string, main int64) *Version {
	if main-1 < ix.Compact {
		return nil
	}
	return ix.Get(key, main-1)
}

// Before returns a log position shortly before the first change of revision rev. All changes from rev on come after that position.
func (ix *Index) Before(rev int64) int64 {
	i := sort.Search(len(ix.marks), func(i int) bool { return ix.marks[i].rev > rev })
	if i == 0 {
		return 0
	}
	return ix.marks[i-1].pos - 1
}

// Kept reports whether the version of key at revision (main, sub) survives a compaction at ix.Compact. It returns false for every
// tombstone at or below ix.Compact.
func (ix *Index) Kept(key string, main int64, sub int32) bool {
	if main > ix.Compact {
		return true
	}
	v := ix.Get(key, ix.Compact)
	return v != nil && v.Main == main && v.Sub == sub
}

// Alarms returns the raised alarms. The caller must not modify the slice.
func (ix *Index) Alarms() []Alarm { return ix.alarms }

// Alarmed reports whether any member has raised an alarm of this type. A fence does not count: see Fenced.
func (ix *Index) Alarmed(alarm int32) bool {
	return slices.ContainsFunc(ix.alarms, func(a Alarm) bool { return a.Type == alarm && !ix.isFence(a) })
}

// findAlarm returns the index in ix.alarms of the alarm with the same member and type as a, or -1.
func (ix *Index) findAlarm(a Alarm) int {
	return slices.IndexFunc(ix.alarms, func(old Alarm) bool { return old.Member == a.Member && old.Type == a.Type })
}

// Corrupt reports whether a CORRUPT alarm is raised for a member. An alarm for member 0 applies to all members.
func (ix *Index) Corrupt(member uint64) bool {
	return slices.ContainsFunc(ix.alarms, func(a Alarm) bool {
		return a.Type == int32(pb.AlarmType_CORRUPT) && (a.Member == member || a.Member == 0)
	})
}

// SameAlarms reports whether two indexes of one log have the same alarms raised.
func (ix *Index) SameAlarms(other *Index) bool { return slices.Equal(ix.alarms, other.alarms) }

// Range is the set of keys in [Start, End). An empty End means no upper bound.
type Range struct {
	Start, End string
}

// NewRange converts etcd's key and range_end to a Range. An empty range_end selects only the key. A range_end of one zero byte means no
// upper bound.
func NewRange(key, rangeEnd []byte) Range {
	switch {
	case len(rangeEnd) == 0:
		end := string(key) + "\x00"
		return Range{Start: end[:len(key)], End: end}
	case len(rangeEnd) == 1 && rangeEnd[0] == 0:
		return Range{Start: string(key)}
	}
	return Range{Start: string(key), End: string(rangeEnd)}
}

// Everything is the range of all keys.
var Everything = Range{}

func (r Range) beforeEnd(key string) bool { return r.End == "" || key < r.End }

// Contains reports whether key is in the range.
func (r Range) Contains(key string) bool { return key >= r.Start && r.beforeEnd(key) }

// single reports whether the range can hold only one key.
func (r Range) single() bool {
	return len(r.End) == len(r.Start)+1 && r.End[len(r.Start)] == 0 && r.End[:len(r.Start)] == r.Start
}

// Version describes one version of a key, without its value. etcd calls this a revision of the key. A Version is immutable.
type Version struct {
	// Main is etcd's mod_revision. Sub numbers the changes within that revision, from 0.
	Main int64
	Sub  int32
	// Size is the length of the value in bytes.
	Size int32
	// Create is etcd's create_revision: the revision of the put that created the key.
	Create int64
	// Count is etcd's version: 1 for the put that creates the key, 0 for a tombstone.
	Count int64
	// Lease is the id of the lease that the key is attached to, or 0.
	Lease int64
	// Position is the log position of the value.
	Position int64
}

// Tombstone reports whether the key was deleted by this version.
func (v *Version) Tombstone() bool { return v.Count == 0 }

// Event is one change of a key. An Event must not be modified after it is published.
type Event struct {
	Key   string
	Value []byte
	Version
	// Replaces is the previous version. It is nil if the key did not exist, or if that version is no longer known. It must not point
	// into a list of older versions: the event would then keep the whole list in memory after a compaction.
	Replaces *Version
}

// Prev returns the previous version, or the zero Version if Event.Replaces is nil.
func (e *Event) Prev() Version {
	if e.Replaces == nil {
		return Version{}
	}
	return *e.Replaces
}

// These errors are the reasons for refusing a request. A table in the gRPC server maps them to etcd's errors. ErrTooCostly and
// ErrAnswerTooLarge have no equivalent in etcd, so the table maps them to Keelson's own errors.
var (
	ErrCompacted       = errors.New("mvcc: required revision has been compacted")
	ErrFutureRev       = errors.New("mvcc: required revision is a future revision")
	ErrKeyNotFound     = errors.New("mvcc: key not found")
	ErrDuplicateKey    = errors.New("mvcc: duplicate key given in txn request")
	ErrLeaseNotFound   = errors.New("mvcc: requested lease not found")
	ErrLeaseExists     = errors.New("mvcc: lease already exists")
	ErrLeaseTTLTooLong = errors.New("mvcc: too large lease TTL")
	ErrTooCostly       = errors.New("mvcc: the transaction looks at too many keys, or keeps values of too many bytes")
	ErrAnswerTooLarge  = errors.New("mvcc: the answer is larger than 2 GiB")
	ErrNoSpace         = errors.New("mvcc: database space exceeded")
	ErrTooManyQuotas   = errors.New("mvcc: too many quotas")
	ErrCorrupt         = errors.New("mvcc: corrupt cluster")
	ErrStandby         = errors.New("mvcc: the store is a standby")

	ErrMemberExists     = errors.New("mvcc: a member has this id")
	ErrMemberNotFound   = errors.New("mvcc: no member has this id")
	ErrMemberRemoved    = errors.New("mvcc: the member of this id was removed")
	ErrMemberNotLearner = errors.New("mvcc: the member to be promoted is no learner")
	ErrPeerURLExists    = errors.New("mvcc: another member has this peer URL")
	ErrTooManyLearners  = errors.New("mvcc: too many learners")
	ErrNotEnoughStarted = errors.New("mvcc: not enough of the members that vote have started")

	ErrPermissionDenied     = errors.New("mvcc: permission denied")
	ErrInvalidAuthToken     = errors.New("mvcc: the user has another password since the login")
	ErrAuthOldRevision      = errors.New("mvcc: users or roles have changed since the login")
	ErrNoRootUser           = errors.New("mvcc: there is no user root")
	ErrNoRootRole           = errors.New("mvcc: the user root does not have the role root")
	ErrUserEmpty            = errors.New("mvcc: user name is empty")
	ErrUserExists           = errors.New("mvcc: user name already exists")
	ErrUserNotFound         = errors.New("mvcc: user name not found")
	ErrNameTooLong          = errors.New("mvcc: the name of a user or role is too long")
	ErrBadPassword          = errors.New("mvcc: the hash of a password is not in base64")
	ErrRoleEmpty            = errors.New("mvcc: role name is empty")
	ErrRoleExists           = errors.New("mvcc: role name already exists")
	ErrRoleNotFound         = errors.New("mvcc: role name not found")
	ErrRoleNotGranted       = errors.New("mvcc: role is not granted to the user")
	ErrPermissionNotGiven   = errors.New("mvcc: permission not given")
	ErrPermissionNotGranted = errors.New("mvcc: permission is not granted to the role")
	ErrInvalidAuthMgmt      = errors.New("mvcc: invalid auth management")
)
