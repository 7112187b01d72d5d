package mvcc

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// Row is a row of etcd's key bucket. Row.KeyValue is a marshalled mvccpb.KeyValue. For a tombstone, that message has only the key. For a
// KindMarker entry, Row.KeyValue is empty.
type Row struct {
	Main      int64
	Sub       int32
	Tombstone bool
	KeyValue  []byte
}

// Dump converts log entries to the rows that etcd's database would hold once its compactions have finished. For etcd's rules, see the
// method compact in etcd's server/storage/mvcc/key_index.go.
//
// The entries must be a consistent view of the log, and the index must cover them, and each compaction that the view shows.
// The index decides which versions are kept, so scrubbing does not affect the result.
type Dump struct {
	index *Index
	// kept has the rows that the dump includes, in order. A log is in that order too, so next is usually the row to look for.
	kept   []keptRow
	next   int
	state  *Builder
	end    drivers.End
	row    Row
	record Record // reused for each entry
}

// NewDump starts a dump. The index decides which versions are kept. A dump takes 16 bytes for each of them.
func NewDump(index *Index) *Dump {
	versions, _ := index.Versions()
	d := &Dump{index: index, state: NewIndex().Edit(false), kept: make([]keptRow, 0, int(versions)+len(index.markers))}
	for key, rec := range index.keys.items(Everything) {
		if rec.Main > index.Compact {
			d.keep(key, rec.Version)
		}
		for p := rec.older; p != nil && p.Main > index.Compact; p = p.prev {
			d.keep(key, &p.Version)
		}
		// Unlike Index.Kept, keep a tombstone at the compact revision, because a watch may start at that revision.
		if v := rec.at(index.Compact); v != nil && (!v.Tombstone() || v.Main == index.Compact) {
			d.keep(key, v)
		}
	}
	for _, m := range index.markers {
		if d.includesMarker(m.rev) {
			d.kept = append(d.kept, keptRow{main: m.rev})
		}
	}
	slices.SortFunc(d.kept, keptRow.compare)
	return d
}

type keptRow struct {
	main int64
	sub  int32
	size int32 // of the KeyValue; negative for a tombstone
}

func (r keptRow) compare(other keptRow) int {
	if r.main != other.main {
		return cmp.Compare(r.main, other.main)
	}
	return cmp.Compare(r.sub, other.sub)
}

func (d *Dump) keep(key splitKey, v *Version) {
	if d.omits(v.Main) {
		return
	}
	size := keyValueSize(key.len(), v, int(v.Size))
	if v.Tombstone() {
		size = -keyValueSize(key.len(), &Version{}, 0)
	}
	d.kept = append(d.kept, keptRow{v.Main, v.Sub, int32(size)})
}

// Index returns the argument of NewDump.
func (d *Dump) Index() *Index { return d.index }

// Rows returns how many rows Sizes announces.
func (d *Dump) Rows() int { return len(d.kept) }

// Sizes announces the rows that the entries up to the end of the index give: the length of each KeyValue, and whether it is a tombstone.
func (d *Dump) Sizes() iter.Seq2[int, bool] {
	return func(yield func(int, bool) bool) {
		for _, r := range d.kept {
			if !yield(int(max(r.size, -r.size)), r.size < 0) {
				return
			}
		}
	}
}

// Add converts the next entry, which must include its value. It calls fn for each row, in order. fn must not retain the row.
// If Entry.Damaged is set and the dump needs the value, Add returns *drivers.DamagedValues.
func (d *Dump) Add(e *drivers.Entry, fn func(*Row) error) error {
	d.end.Position = e.Position
	if !changesKeys(e.Kind) && e.Kind != KindMarker {
		return d.state.load(e)
	}
	if err := d.record.decode(e); err != nil {
		return err
	}
	if e.Kind == KindMarker {
		return d.marker(d.record.Marker, fn)
	}
	for i := range d.record.Changes {
		c := &d.record.Changes[i]
		if lacksValue(e, &c.Version) && d.includes(&c.Version) {
			return errDamaged(e)
		}
		if err := d.change(c.Key, &c.Version, c.Value, fn); err != nil {
			return err
		}
	}
	return nil
}

func (d *Dump) marker(main int64, fn func(*Row) error) error {
	d.state.advance(main, 0)
	if !d.includesMarker(main) {
		return nil
	}
	d.row = Row{Main: main}
	return fn(&d.row)
}

func (d *Dump) change(key string, v *Version, value []byte, fn func(*Row) error) error {
	d.state.advance(v.Main, 0)
	if !d.includes(v) {
		return nil
	}
	d.row.Main, d.row.Sub, d.row.Tombstone = v.Main, v.Sub, v.Tombstone()
	if d.row.Tombstone {
		v = &Version{}
	}
	d.row.KeyValue = AppendKeyValue(d.row.KeyValue[:0], key, v, value)
	return fn(&d.row)
}

// omits reports whether a revision belongs to the half copy that Index.ForSnapshot leaves out.
func (d *Dump) omits(main int64) bool { return d.index.standby.Phase == Copying && main > d.index.Rev }

func (d *Dump) includesMarker(main int64) bool {
	return !d.omits(main) && d.index.keptMarker(main, d.index.Compact)
}

func (d *Dump) includes(v *Version) bool {
	if v.Main > d.index.Compact {
		return !d.omits(v.Main)
	}
	row := keptRow{main: v.Main, sub: v.Sub}
	kept := d.next < len(d.kept) && d.kept[d.next].compare(row) == 0
	if !kept {
		d.next, kept = slices.BinarySearchFunc(d.kept, row, keptRow.compare)
	}
	if kept {
		d.next++
	}
	return kept
}

// AppendRevision appends a revision in the key format of etcd's key bucket.
func AppendRevision(buf []byte, main int64, sub int32, tombstone bool) []byte {
	buf = binary.BigEndian.AppendUint64(buf, uint64(main))
	buf = append(buf, '_')
	buf = binary.BigEndian.AppendUint64(buf, uint64(sub))
	if tombstone {
		buf = append(buf, 't')
	}
	return buf
}

// InLogOrder yields the live keys with their versions, by ascending position. That is also the order of their revisions.
// The iteration takes 16 bytes for each key, because it sorts references to the tree and copies no keys.
func (ix *Index) InLogOrder() iter.Seq2[string, *Version] {
	type reference struct {
		position   int64
		leaf, item uint32
	}
	return func(yield func(string, *Version) bool) {
		leaves, order := ix.keys.leaves(), make([]reference, 0, ix.Keys())
		for leaf, n := range leaves {
			for item, rec := range n.vals {
				if !rec.Tombstone() {
					order = append(order, reference{rec.Position, uint32(leaf), uint32(item)})
				}
			}
		}
		slices.SortFunc(order, func(a, b reference) int { return cmp.Compare(a.position, b.position) })
		var j joiner
		for _, r := range order {
			if n := leaves[r.leaf]; !yield(j.join(n.keys.at(int(r.item))), n.vals[r.item].Version) {
				return
			}
		}
	}
}

// LivePositions returns the log positions of the live keys, in ascending order.
func (ix *Index) LivePositions() []int64 {
	positions := make([]int64, 0, ix.Keys())
	for _, rec := range ix.keys.items(Everything) {
		if !rec.Tombstone() {
			positions = append(positions, rec.Position)
		}
	}
	slices.Sort(positions)
	return positions
}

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
