package mvcc

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// restored dumps entries and restores them into a new log.
func restored(t *testing.T, index *Index, entries []drivers.Entry) *testLog {
	t.Helper()
	l := newTestLog()
	r := NewRestorer(index.Compact, func(e drivers.Entry) error {
		e.Position = l.end.Position + 1
		l.append([]drivers.Entry{e})
		return nil
	})
	d := NewDump(index)
	for i := range entries {
		if err := d.Add(&entries[i], r.Add); err != nil {
			t.Fatal(err)
		}
	}
	state, ok := d.State()
	if !ok {
		t.Fatal("the dump is incomplete")
	}
	if err := r.Finish(state.Metadata()); err != nil {
		t.Fatal(err)
	}
	return l
}

// A restored store equals the dumped store at every retained revision, and accepts further writes.
func TestRestore(t *testing.T) {
	for seed := range sweep.Count(uint64(10)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 7))
			m, l, ix := newModel(), newTestLog(), NewIndex()
			for range 20 {
				ix = modelStep(t, r, m, l, ix)
				if r.IntN(4) == 0 {
					// Add a marker (an entry that only raises the revision), as a restore with --bump-revision does.
					b := ix.Edit(false)
					e := drivers.Entry{Position: ix.End.Position + 1, Kind: KindMarker, Meta: appendInts(nil, ix.Rev+int64(1+r.IntN(100)))}
					if err := b.Load([]drivers.Entry{e}); err != nil {
						t.Fatal(err)
					}
					ix = b.Index(l.append([]drivers.Entry{e}))
					m.rev = ix.Rev
				}
				if r.IntN(2) == 0 {
					pruned, freed := pruneAll(ix, 30)
					l.scrub(freed)
					ix = pruned
				}
				before := l.sorted()
				again := restored(t, ix, before)
				new := again.load(t)
				if new.Rev != ix.Rev || new.Compact != ix.Compact {
					t.Fatalf("restored at [%d, %d], from [%d, %d]", new.Compact, new.Rev, ix.Compact, ix.Rev)
				}
				for rev := max(ix.Compact, 1); rev <= ix.Rev; rev++ {
					if got, want := logHash(t, new, again, rev), logHash(t, ix, l, rev); got != want {
						t.Fatalf("hash at %d of [%d, %d]: %d restored, %d before", rev, ix.Compact, ix.Rev, got, want)
					}
					if got, want := listed(new, rev), listed(ix, rev); !slices.Equal(got, want) {
						t.Fatalf("at %d there is\n%v restored, and before\n%v", rev, got, want)
					}
				}
				got, _, _ := rowsOf(t, new, again.sorted())
				want, _, _ := rowsOf(t, ix, before)
				if !slices.Equal(got, want) {
					t.Fatalf("%d rows restored, %d before", len(got), len(want))
				}
				sameRestored(t, new, ix)
				for id := range ix.Leases() {
					if a, b := slices.Collect(new.Lease(id.ID).Keys()), slices.Collect(id.Keys()); !slices.Equal(a, b) {
						t.Fatalf("lease %d has %q restored, %q before", id.ID, a, b)
					}
				}
				// The next write gets the next revision.
				next, results := Evaluate(new, Env{Values: again.values}, []any{&pb.PutRequest{Key: []byte("next")}})
				if results[0].Err != nil || next.Index(drivers.End{}).Rev != ix.Rev+1 {
					t.Fatal(results[0].Err)
				}
			}
		})
	}
}

// sameRestored checks that new and ix have the same state. It ignores keys. It expects no members in new, as a restore drops them.
func sameRestored(t *testing.T, new, ix *Index) {
	t.Helper()
	c := *ix
	c.members, c.removed = nil, nil
	sameNonKeyState(t, new, &c)
}

func listed(ix *Index, rev int64) (lines []string) {
	for k, v := range ix.Scan(Everything, rev) {
		c := *v
		c.Position = 0
		lines = append(lines, fmt.Sprintf("%q %+v", k, c))
	}
	return lines
}

// Restorer.Add refuses rows that etcd would not write.
func TestRestoreRefuses(t *testing.T) {
	good := AppendKeyValue(nil, "k", &Version{Main: 5, Create: 5, Count: 1}, []byte("v"))
	key := AppendKeyValue(nil, "k", &Version{}, nil)
	for what, rows := range map[string][]Row{
		"revision 1":                {{Main: 1, KeyValue: good}},
		"a negative sub":            {{Main: 5, Sub: -1, KeyValue: good}},
		"the same twice":            {{Main: 5, KeyValue: good}, {Main: 5, KeyValue: good}},
		"descending":                {{Main: 5, KeyValue: good}, {Main: 4, Tombstone: true, KeyValue: key}},
		"no KeyValue":               {{Main: 5, KeyValue: []byte{0xff}}},
		"no version":                {{Main: 5, KeyValue: key}},
		"another revision":          {{Main: 6, KeyValue: good}},
		"created later":             {{Main: 5, KeyValue: AppendKeyValue(nil, "k", &Version{Main: 5, Create: 6, Count: 1}, nil)}},
		"a tombstone of nothing":    {{Main: 5, Tombstone: true}},
		"a marker in a transaction": {{Main: 5, KeyValue: good}, {Main: 5, Sub: 1}},
	} {
		r := NewRestorer(0, func(drivers.Entry) error { return nil })
		var err error
		for i := range rows {
			if err = r.Add(&rows[i]); err != nil && i < len(rows)-1 {
				t.Errorf("%s: row %d was refused with %v, want only the last row refused", what, i, err)
			}
		}
		if !errors.Is(err, ErrBadEntry) {
			t.Errorf("%s: got %v, want ErrBadEntry", what, err)
		}
	}
}

// A marker is an entry that only raises the revision. Of the markers at or below the compact revision, a compaction keeps only the last.
func TestMarkers(t *testing.T) {
	b := NewIndex().Edit(false)
	for i, rev := range []int64{100, 200, 300} {
		b.applyMarker(rev, int64(i+1))
	}
	ix := b.Index(drivers.End{Position: 3})
	c := ix.Edit(false)
	c.applyCompaction(250, 4)
	compacted := c.Index(drivers.End{Position: 4})
	if got := Positions(compacted.Edit(false).TakeGarbage()); !slices.Equal(got, []int64{1}) {
		t.Errorf("got garbage %v, want [1]", got)
	}
	for _, m := range []struct {
		main, rev int64
		kept      bool
	}{{100, 99, true}, {100, 100, true}, {100, 150, true}, {100, 200, false}, {200, 250, true}, {300, 250, true}, {200, 300, false}, {300, 1000, true}} {
		if ix.keptMarker(m.main, m.rev) != m.kept {
			t.Errorf("keptMarker(%d, %d) returned the wrong answer", m.main, m.rev)
		}
	}
	if len(ix.markers) != 3 || len(compacted.markers) != 2 {
		t.Errorf("got markers %v before the compaction and %v after it, want 3 markers and 2", ix.markers, compacted.markers)
	}
}

// A restored log keeps old versions of keys, but not their revoked leases. A member that follows such a log must not know those leases.
func TestRestoredLogHasNoRevokedLeases(t *testing.T) {
	var entries []drivers.Entry
	r := NewRestorer(0, func(e drivers.Entry) error {
		e.Position = int64(len(entries) + 1)
		entries = append(entries, e)
		return nil
	})
	for i, put := range []struct {
		key   string
		lease int64
	}{{"moved", 7}, {"moved", 8}, {"outlived", 9}} {
		if err := r.Put(put.key, &Version{Main: int64(i + 2), Create: 2, Count: 1, Lease: put.lease}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := r.Finish(&Metadata{Leases: []Lease{{ID: 8, TTL: 60}}, AuthRev: 1}); err != nil {
		t.Fatal(err)
	}
	ix := NewIndex()
	for i := range entries {
		b := ix.Edit(true)
		if err := b.Load(entries[i : i+1]); err != nil {
			t.Fatal(err)
		}
		ix = b.Index(drivers.End{Position: entries[i].Position})
	}
	if all := ix.Metadata().Leases; len(all) != 1 || all[0].ID != 8 || all[0].KeyCount() != 1 {
		t.Errorf("got the leases %+v, want only 8, with one key", all)
	}
	if ix.leaseOrPlaceholder(7) != nil {
		t.Error("a placeholder has outlived its keys")
	}
	for _, id := range []int64{7, 9} {
		_, results := sequence(t, ix, &pb.PutRequest{Key: []byte("k"), Lease: id}, &pb.LeaseGrantRequest{ID: id, TTL: 60})
		if !errors.Is(results[0].Err, ErrLeaseNotFound) || results[1].Err != nil {
			t.Errorf("lease %d: a put returned %v and a grant %v, want ErrLeaseNotFound and nil", id, results[0].Err, results[1].Err)
		}
	}
}

// A snapshot may have a key whose lease is missing. If that ID is granted again, members must agree on its keys, restarted or not.
func TestGrantAdoptsKeysOfMissingLease(t *testing.T) {
	orphan := drivers.Entry{Kind: KindPut, Meta: appendPut(nil, "orphan", &Version{Main: 2, Create: 2, Count: 1, Lease: 9})}
	grant := drivers.Entry{Kind: KindLease, Meta: appendInts(nil, 9, 60, 0)}
	revoked := drivers.Entry{Kind: KindLeaseRevoked, Meta: appendInts(nil, 9)} // by an older version, which leaves the key
	for _, log := range [][]drivers.Entry{{orphan, grant}, {orphan, grant, revoked, grant}} {
		for i := range log {
			log[i].Position = int64(i + 1)
		}
		b, loader, end := NewIndex().Edit(false), NewLoader(), drivers.End{Position: int64(len(log))}
		if err := errors.Join(b.Load(log), loader.Load(log)); err != nil {
			t.Fatal(err)
		}
		for name, ix := range map[string]*Index{"running": b.Index(end), "restarted": loader.Finish(end)} {
			if l := ix.Lease(9); l == nil || l.KeyCount() != 1 {
				t.Errorf("after %d entries a %s member has the lease %+v, want it with one key", len(log), name, l)
			}
		}
	}

	orphan.Position = 1
	b := NewIndex().Edit(false)
	if err := b.Load([]drivers.Entry{orphan}); err != nil {
		t.Fatal(err)
	}
	if _, results := sequence(t, b.Index(drivers.End{Position: 1}), &pb.LeaseGrantRequest{ID: 9, TTL: 60}); results[0].Err != nil {
		t.Errorf("a grant of the missing lease returned %v", results[0].Err)
	}
}

// A restore that goes on after a failed write would leave a store with a hole.
func TestRestorerReportsEachFailedWrite(t *testing.T) {
	for _, authEnabled := range []bool{false, true} {
		state := &Metadata{
			Leases: []Lease{{ID: 1, TTL: 5}}, Alarms: []Alarm{{Member: 1, Type: 1}}, Quotas: []Quota{{Prefix: "/a/", Keys: 1}},
			Standby: Standby{Phase: Owner}, AuthRev: 2, AuthEnabled: authEnabled,
			Users: []*authpb.User{{Name: []byte("u")}}, Roles: []*authpb.Role{{Name: []byte("r")}},
		}
		version := func(main int64) *Version { return &Version{Main: main, Create: main, Count: 1} }
		for name, last := range map[string]func(*Restorer) error{
			"a key":   func(r *Restorer) error { return r.Put("b", version(4), nil) },
			"a row":   func(r *Restorer) error { return r.Add(&Row{Main: 4}) },
			"a raise": func(r *Restorer) error { return r.Bump(9) },
			"nothing": func(*Restorer) error { return nil },
		} {
			for failing := 1; ; failing++ {
				log, writes := newTestLog(), 0
				r := NewRestorer(3, func(e drivers.Entry) error {
					if writes++; writes == failing {
						return errDisk
					}
					e.Position = log.end.Position + 1
					log.append([]drivers.Entry{e})
					return nil
				})
				err := errors.Join(r.Put("a", version(3), nil), last(r), r.Finish(state), r.Descend(new(lineage.Lineage), 3))
				if writes >= failing {
					assertIs(t, err, errDisk)
					continue
				}
				assert.OK(t, err)
				ix := log.load(t)
				if got := ix.Metadata(); got.Standby != state.Standby || got.AuthEnabled != authEnabled || len(got.Users) != 1 || ix.Get("a", ix.Rev) == nil {
					t.Errorf("the restore with %s has %+v", name, got)
				}
				break
			}
		}
	}
}

func TestRestorerChecksEachField(t *testing.T) {
	row := func(main int64, sub int32, change func(*mvccpb.KeyValue)) *Row {
		kv := &mvccpb.KeyValue{Key: []byte("k"), Version: 1, CreateRevision: 1, ModRevision: main}
		change(kv)
		data, err := proto.Marshal(kv)
		assert.OK(t, err)
		return &Row{Main: main, Sub: sub, KeyValue: data}
	}
	intact := func(*mvccpb.KeyValue) {}
	restorer := func() *Restorer { return NewRestorer(0, func(drivers.Entry) error { return nil }) }
	for _, bad := range []*Row{
		row(5, 1, intact), row(5, 0, intact), row(4, 2, intact), row(6, -1, intact), {Main: 6, Sub: 1}, {Main: 6, Tombstone: true},
		{Main: 6, KeyValue: []byte{0xff}},
		row(6, 0, func(kv *mvccpb.KeyValue) { kv.Key = nil }),
		row(6, 0, func(kv *mvccpb.KeyValue) { kv.Version = 0 }),
		row(6, 0, func(kv *mvccpb.KeyValue) { kv.CreateRevision = 0 }),
		row(6, 0, func(kv *mvccpb.KeyValue) { kv.CreateRevision = 7 }),
		row(6, 0, func(kv *mvccpb.KeyValue) { kv.ModRevision = 5 }),
	} {
		r := restorer()
		assert.OK(t, r.Add(row(5, 1, intact)))
		assertIs(t, r.Add(bad), ErrBadEntry)
	}
	assertIs(t, restorer().Add(row(1, 0, intact)), ErrBadEntry)
	assertIs(t, restorer().Put("k", &Version{Main: 2}, nil), ErrBadEntry)
	assertIs(t, restorer().Put("k", &Version{Main: 2, Create: 2, Count: 1, Size: 1}, nil), ErrBadEntry)
	assertIs(t, restorer().Finish(&Metadata{AuthRev: 1, Roles: []*authpb.Role{{}}}), ErrBadEntry)

	// The auth revision survives the removal of all users and roles.
	for authRev := int64(1); authRev < 4; authRev++ {
		log := newTestLog()
		assert.OK(t, NewRestorer(0, func(e drivers.Entry) error {
			e.Position = 1
			log.append([]drivers.Entry{e})
			return nil
		}).Finish(&Metadata{AuthRev: authRev}))
		assert.Equal(t, log.load(t).AuthRev, authRev)
	}
}

// The compaction follows all rows up to its revision, and precedes the others. Only a restored log has Index.Begun.
func TestRestoredCompactionFollowsItsRows(t *testing.T) {
	s := storeAfter(t, putValue("a", ""), putValue("b", ""), putValue("c", ""), &pb.CompactionRequest{Revision: 3}, &Barrier{})
	log := restored(t, s.Index, s.log.sorted())
	var kinds []uint8
	for _, e := range log.sorted() {
		kinds = append(kinds, e.Kind)
	}
	if want := []uint8{KindPut, KindPut, KindCompaction, KindBarrier, KindPut}; !slices.Equal(kinds, want) {
		t.Errorf("the entries have the kinds %v, want %v", kinds, want)
	}
	assert.Equal(t, log.load(t).Begun, 3)
	assert.Equal(t, s.log.load(t).Begun, 0)
}

func TestRestorerReportsItsOnlyWrite(t *testing.T) {
	restorer := func() *Restorer { return NewRestorer(0, func(drivers.Entry) error { return errDisk }) }
	assertIs(t, restorer().Add(&Row{Main: 2, KeyValue: AppendKeyValue(nil, "k", &Version{Main: 2, Create: 2, Count: 1}, nil)}), errDisk)
	assertIs(t, restorer().Add(&Row{Main: 2, Tombstone: true, KeyValue: AppendKeyValue(nil, "k", &Version{}, nil)}), errDisk)
	assertIs(t, restorer().Identify(Identity{Store: 1}), errDisk)
	assertIs(t, restorer().Finish(&Metadata{AuthRev: 5}), errDisk)
}

func TestRestorerRefusesAUserThatCannotBeEncoded(t *testing.T) {
	_, r := restoring()
	assert.Fails(t, r.Finish(&Metadata{AuthRev: 2, Users: []*authpb.User{{Name: []byte("u"), Roles: []string{"\xff"}}}}), "UTF-8")
}

// A restore leaves out the token key. The first EnableAuth sets it, and later ones must not end the sessions.
func TestRestoredAuthenticationGetsOneTokenKey(t *testing.T) {
	log, r := restoring()
	assert.OK(t, r.Finish(&Metadata{AuthRev: 1, AuthEnabled: true}))
	s := &testStore{log.load(t), log}
	assert.Equal(t, s.AuthEnabled(), true)
	s.must(t, &EnableAuth{TokenKey: []byte("first")}, &EnableAuth{TokenKey: []byte("second")})
	assert.Equal(t, string(s.TokenKey()), "first")
}

// restoring returns an empty log, and a Restorer that appends to it.
func restoring() (*testLog, *Restorer) {
	log := newTestLog()
	return log, NewRestorer(0, func(e drivers.Entry) error {
		e.Position = log.end.Position + 1
		log.append([]drivers.Entry{e})
		return nil
	})
}
