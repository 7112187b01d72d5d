package mvcc

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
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
