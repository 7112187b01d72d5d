package mvcc

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// Restorer converts the content of an etcd database to the entries of a new log. It is the inverse of Dump. The same content always
// results in the same entries. The caller assigns the entries' positions.
type Restorer struct {
	compact int64
	emit    func(drivers.Entry) error
	row     Row // the last row, without its KeyValue
}

// NewRestorer starts a log with the given compact revision. Pass 0 or less if the store was never compacted. The callback receives each
// entry, and may keep it.
func NewRestorer(compact int64, emit func(drivers.Entry) error) *Restorer {
	return &Restorer{compact: compact, emit: emit}
}

// Add converts the next row. Rows must be in revision order, and must not include rows that the compaction frees. Add returns
// ErrBadEntry for a row that etcd would not write.
func (r *Restorer) Add(row *Row) error {
	if err := r.advance(row.Main, row.Sub); err != nil {
		return err
	}
	var kv mvccpb.KeyValue
	if err := proto.Unmarshal(row.KeyValue, &kv); err != nil {
		return fmt.Errorf("%w: the row of revision %d.%d: %w", ErrBadEntry, row.Main, row.Sub, err)
	}
	switch {
	case row.Tombstone && len(kv.Key) > 0:
		meta, _ := appendDelete(nil, row.Main, row.Sub, []string{string(kv.Key)})
		return r.emit(drivers.Entry{Kind: KindDelete, Meta: meta})
	case len(row.KeyValue) == 0 && !row.Tombstone && row.Sub == 0:
		return r.emit(drivers.Entry{Kind: KindMarker, Meta: appendInts(nil, row.Main)})
	case row.Tombstone || len(kv.Key) == 0 || kv.Version < 1 || kv.CreateRevision < 1 || kv.CreateRevision > row.Main || kv.ModRevision != row.Main:
		return fmt.Errorf("%w: the row of revision %d.%d has key %q, version %d, create_revision %d and mod_revision %d", ErrBadEntry, row.Main, row.Sub,
			kv.Key, kv.Version, kv.CreateRevision, kv.ModRevision)
	}
	v := Version{Main: row.Main, Sub: row.Sub, Create: kv.CreateRevision, Count: kv.Version, Lease: kv.Lease, Size: int32(len(kv.Value))}
	return r.emit(drivers.Entry{Kind: KindPut, Meta: appendPut(nil, string(kv.Key), &v), Value: kv.Value})
}

// Put is like Add, for a live version of a key.
func (r *Restorer) Put(key string, v *Version, value []byte) error {
	if err := r.advance(v.Main, v.Sub); err != nil {
		return err
	}
	if v.Tombstone() || int(v.Size) != len(value) {
		return fmt.Errorf("%w: revision %d.%d of %q has version %d, and %d bytes of %d", ErrBadEntry, v.Main, v.Sub, key, v.Count, len(value), v.Size)
	}
	return r.emit(drivers.Entry{Kind: KindPut, Meta: appendPut(nil, key, v), Value: value})
}

// advance checks that a row follows the last one. It emits the compaction before the first row above the compact revision.
func (r *Restorer) advance(main int64, sub int32) error {
	if main < r.row.Main || main == r.row.Main && sub <= r.row.Sub || main < 2 || sub < 0 {
		return fmt.Errorf("%w: revision %d.%d after %d.%d", ErrBadEntry, main, sub, r.row.Main, r.row.Sub)
	}
	r.row = Row{Main: main, Sub: sub}
	if main > r.compact {
		return r.compacted()
	}
	return nil
}

// Bump raises the current revision and the compact revision to rev, which must be above all earlier revisions. Call it after the last row.
func (r *Restorer) Bump(rev int64) error {
	if err := r.compacted(); err != nil {
		return err
	}
	if err := r.Add(&Row{Main: rev}); err != nil {
		return err
	}
	return r.emit(drivers.Entry{Kind: KindCompaction, Meta: appendInts(nil, rev)})
}

// compacted emits the compaction entry, unless an earlier call has done so. That entry must follow all rows at or below the compact
// revision, and precede all other rows.
func (r *Restorer) compacted() error {
	if r.compact <= 0 {
		return nil
	}
	rev := r.compact
	r.compact = 0
	if err := r.emit(drivers.Entry{Kind: KindCompaction, Meta: appendInts(nil, rev)}); err != nil {
		return err
	}
	return r.emit(drivers.Entry{Kind: KindBarrier, Meta: []byte{restoredMeta}})
}

// restoredMeta is the Entry.Meta of a KindBarrier entry that marks the log as restored from a snapshot.
const restoredMeta = 1

// Metadata is the state of a log other than keys and members.
type Metadata struct {
	Leases  []Lease
	Alarms  []Alarm
	Quotas  []Quota // sorted as by Index.Quotas
	Users   []*authpb.User
	Roles   []*authpb.Role
	AuthRev int64 // 1 if no user or role was ever changed
	// AuthEnabled says that users must log in.
	AuthEnabled bool
	// Standby is zero unless the store is a standby, or has been one.
	Standby Standby
}

// Finish emits the leases, alarms, quotas, the standby's record, users and roles. Call it after the last row.
func (r *Restorer) Finish(s *Metadata) error {
	if err := r.compacted(); err != nil {
		return err
	}
	for _, l := range s.Leases {
		if err := r.emit(drivers.Entry{Kind: KindLease, Meta: appendInts(nil, l.ID, l.TTL, l.Remaining)}); err != nil {
			return err
		}
	}
	for _, a := range s.Alarms {
		if err := r.emit(drivers.Entry{Kind: KindAlarm, Meta: appendInts(nil, int64(a.Member), int64(a.Type), 1)}); err != nil {
			return err
		}
	}
	if err := r.quotas(s.Quotas); err != nil {
		return err
	}
	if s.Standby.Phase != 0 {
		if err := r.emit(s.Standby.entry()); err != nil {
			return err
		}
	}
	return r.auth(s)
}

func (r *Restorer) auth(s *Metadata) error {
	if s.AuthRev < 2 && len(s.Users)+len(s.Roles) > 0 {
		return fmt.Errorf("%w: there are users or roles at auth revision %d", ErrBadEntry, s.AuthRev)
	}
	c := AuthChange{AuthRev: s.AuthRev}
	for _, role := range s.Roles {
		if err := r.change(KindRole, c, role); err != nil {
			return err
		}
	}
	for _, user := range s.Users {
		if err := r.change(KindUser, c, user); err != nil {
			return err
		}
	}
	if s.AuthEnabled {
		// Members restore the snapshot separately, and must get equal logs. So leave out the random token key, which a server adds later.
		a := &Authentication{Enabled: true, AuthChange: c}
		return r.emit(drivers.Entry{Kind: KindAuth, Meta: encodeAuthentication(a)})
	}
	if s.AuthRev < 2 || len(s.Users)+len(s.Roles) > 0 {
		return nil
	}
	// Some entry must carry the auth revision (invariant I11), but there are no users or roles. So write a dummy removal of a user.
	return r.change(KindUser, c.removal(), &authpb.User{Name: []byte(RootName)})
}

func (r *Restorer) change(kind uint8, c AuthChange, m proto.Message) error {
	meta, err := encodeAuth(c, m)
	if err != nil {
		return err
	}
	return r.emit(drivers.Entry{Kind: kind, Meta: meta})
}

// Metadata returns the index's state other than keys and members.
func (ix *Index) Metadata() *Metadata {
	s := &Metadata{Alarms: slices.Clone(ix.alarms), Quotas: ix.Quotas(), AuthRev: ix.AuthRev, AuthEnabled: ix.AuthEnabled(), Standby: ix.standby}
	for l := range ix.Leases() {
		s.Leases = append(s.Leases, *l)
	}
	for _, u := range ix.Users() {
		s.Users = append(s.Users, u.User)
	}
	for _, r := range ix.Roles() {
		s.Roles = append(s.Roles, r.Role)
	}
	return s
}
