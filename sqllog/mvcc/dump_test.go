package mvcc

import (
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func rowsOf(t *testing.T, index *Index, entries []drivers.Entry) (rows []string, state *Index, ok bool) {
	t.Helper()
	d := NewDump(index)
	announced, stop := iter.Pull2(d.Sizes())
	defer stop()
	for i := range entries {
		err := d.Add(&entries[i], func(r *Row) error {
			if size, tombstone, _ := announced(); size != len(r.KeyValue) || tombstone != r.Tombstone {
				t.Fatalf("%+v was announced with %d bytes, tombstone: %v", r, size, tombstone)
			}
			rows = append(rows, fmt.Sprintf("%x %x", AppendRevision(nil, r.Main, r.Sub, r.Tombstone), r.KeyValue))
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	state, ok = d.State()
	if _, _, more := announced(); more && state.Rev == index.Rev {
		t.Fatal("more rows were announced")
	}
	return rows, state, ok
}

// TestDump compares a dump's rows with the model of etcd, before and after scrubbing. It also uses an Index that is newer than the dump.
func TestDump(t *testing.T) {
	for seed := range uint64(10) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 5))
			m, l, ix := newModel(), newTestLog(), NewIndex()
			check := func(index *Index, entries []drivers.Entry) {
				t.Helper()
				got, state, ok := rowsOf(t, index, entries)
				var want []string
				for _, w := range modelRows(m) {
					name, value := w.encode(t)
					want = append(want, fmt.Sprintf("%x %x", name, value))
				}
				if !ok || !slices.Equal(got, want) || state.Rev != m.rev || state.Compact != m.compact {
					t.Fatalf("at [%d, %d], %v: %d rows, etcd's rules give %d", state.Compact, state.Rev, ok, len(got), len(want))
				}
				sameNonKeyState(t, state, ix)
			}
			for range 20 {
				ix = modelStep(t, r, m, l, ix)
				check(ix, l.sorted())
				// Use an index that has later changes but the same compact revision.
				before, later := l.sorted(), ix
				for range 3 {
					b, results := Evaluate(later, Env{Values: l.values}, []any{&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, &pb.PutRequest{Key: []byte("later")}})
					if results[1].Err != nil {
						t.Fatal(results[1].Err)
					}
					later = b.Index(drivers.End{Position: later.End.Position + int64(len(b.Entries()))})
				}
				check(later, before)
				pruned, freed := pruneAll(ix, 30)
				l.scrub(freed)
				ix = pruned
				check(ix, l.sorted())
				// The dump must be reported as incomplete if the index is compacted beyond the last revision of the entries.
				b, _ := Evaluate(later, Env{Values: l.values}, []any{&pb.CompactionRequest{Revision: later.Rev}})
				if _, state, ok := rowsOf(t, b.Index(later.End), l.sorted()); ok {
					t.Fatalf("a dump of revision %d was accepted with compact revision %d", state.Rev, later.Rev)
				}
			}
		})
	}
}

// sameNonKeyState compares the leases, alarms, members, users and roles of two indexes.
func sameNonKeyState(t *testing.T, state, ix *Index) {
	t.Helper()
	show := func(ix *Index) (lines []string) {
		for l := range ix.Leases() {
			lines = append(lines, fmt.Sprint("lease ", l.ID, l.TTL, l.Remaining))
		}
		for _, a := range ix.Alarms() {
			lines = append(lines, fmt.Sprint("alarm ", a.Member, a.Type))
		}
		for _, m := range append(slices.Clone(ix.Members()), ix.RemovedMembers()...) {
			lines = append(lines, fmt.Sprint("member ", m.Removed, m.Member))
		}
		for _, u := range ix.Users() {
			b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(u.User)
			lines = append(lines, fmt.Sprintf("user %x", b))
		}
		for _, r := range ix.Roles() {
			b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(r.Role)
			lines = append(lines, fmt.Sprintf("role %x", b))
		}
		return append(lines, fmt.Sprint("auth ", ix.AuthRev))
	}
	if got, want := show(state), show(ix); !slices.Equal(got, want) {
		t.Fatalf("the state has\n%q, the index\n%q", got, want)
	}
}

// dumpedRevisions returns the revision of each row of a dump.
func dumpedRevisions(t *testing.T, index *Index, log *testLog) string {
	t.Helper()
	var revisions []int64
	d := NewDump(index)
	for _, e := range log.sorted() {
		assert.OK(t, d.Add(&e, func(r *Row) error { revisions = append(revisions, r.Main); return nil }))
	}
	assert.Equal(t, d.Rows(), len(revisions))
	return fmt.Sprint(revisions)
}

func TestDumpHasWhatTheCompactionKeeps(t *testing.T) {
	a, b, copying := putValue("a", "1"), putValue("b", "1"), Standby{Phase: Copying}
	for name, c := range map[string]struct {
		requests []any
		want     string
	}{
		"keys on both sides of a marker": {[]any{a, &Bump{By: 10}, b, &pb.CompactionRequest{Revision: 13}}, "[2 12 13]"},
		"only the last marker":           {[]any{a, &Bump{By: 10}, &Bump{By: 10}}, "[2 22]"},
		"a key that was deleted and put at the compact revision": {[]any{
			a, &pb.TxnRequest{Success: []*pb.RequestOp{deleteOp("a", "\x00"), putOp("a", "2")}}, &pb.CompactionRequest{Revision: 3},
		}, "[3]"},
		"a compaction beyond the last change": {[]any{&Mirror{Next: &copying}, &Mirror{
			Expect: copying, Changes: []Event{change("a", 2, 2, 1), change("b", 3, 3, 1), change("b", 4, 0, 0)}, Compact: 9, Next: &followingRecord,
		}}, "[2]"},
	} {
		t.Run(name, func(t *testing.T) {
			s := storeAfter(t, c.requests...)
			assert.Equal(t, dumpedRevisions(t, s.Index, s.log), c.want)
		})
	}
}

func TestDumpOfAStoppedHalfCopyEndsAtTheLastWholeCopy(t *testing.T) {
	stopped := Standby{Phase: Copying, Whole: 3, Diverged: "gone"}
	s := newMirrored(t, Standby{Phase: Copying})
	s.must(t, &Mirror{Expect: s.Standby(), Next: &stopped, Changes: []Event{
		change("a", 2, 2, 1), change("b", 3, 3, 1), change("a", 7, 2, 5), change("", 8, 0, 0),
	}})
	whole, err := s.ForSnapshot()
	assert.OK(t, err)
	assert.Equal(t, dumpedRevisions(t, whole, s.log), "[2 3]")
}

func TestDumpReportsAFailedWrite(t *testing.T) {
	for _, request := range []any{putValue("a", "1"), &Bump{By: 10}} {
		s := storeAfter(t, request)
		assertIs(t, NewDump(s.Index).Add(&s.log.sorted()[0], func(*Row) error { return errDisk }), errDisk)
	}
}

// A damaged value fails a dump or a hash, unless the value is empty or compacted.
func TestDamagedValueFailsOnlyIfNeeded(t *testing.T) {
	s := storeAfter(t, putValue("a", "old"), putValue("a", "new"), putValue("empty", ""), &pb.CompactionRequest{Revision: 4})
	d, h := NewDump(s.Index), s.NewHasher(s.Rev)
	for _, e := range s.log.sorted()[:3] {
		e.Value, e.Damaged = nil, true
		for _, err := range []error{d.Add(&e, func(*Row) error { return nil }), h.Add(&e)} {
			if e.Position != 2 {
				assert.OK(t, err)
			} else if damage, ok := errors.AsType[*drivers.DamagedValues](err); !ok || !slices.Equal(damage.Positions, []int64{2}) {
				t.Errorf("got %v, want the damage at position 2", err)
			}
		}
	}
}

// State returns everything in the dump other than the rows. The result is an index without keys. It has the current and the compact
// revision, and the leases, members, alarms, users and roles.
//
// The second result is false if the dump is incomplete. That happens if the compact revision is above the last revision of the added
// entries.
func (d *Dump) State() (ix *Index, ok bool) {
	ix = d.state.Index(d.end)
	ix.Compact = d.index.Compact
	return ix, ix.Compact <= ix.Rev
}
