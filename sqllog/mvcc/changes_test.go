package mvcc

import (
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// changesInLog returns the events that a scan of the log finds for the ranges, without values.
func changesInLog(t *testing.T, ix *Index, l *testLog, from map[Range]int64) (found []*Event) {
	t.Helper()
	for _, entry := range l.sorted() {
		entry.Value = nil
		events, err := ix.Events(&entry, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range events {
			for r, rev := range from {
				if r.Contains(e.Key) && e.Main >= rev {
					found = append(found, e)
					break
				}
			}
		}
	}
	return found
}

// checkChanges compares Changes and CountChanges with a scan of the log.
func checkChanges(t *testing.T, ix *Index, l *testLog, from map[Range]int64) {
	t.Helper()
	if got, want := slices.Collect(ix.Changes(from)), changesInLog(t, ix, l, from); !reflect.DeepEqual(got, want) {
		t.Fatalf("Changes(%+v) at compact revision %d: its %d events differ from the log's %d", from, ix.Compact, len(got), len(want))
	}
	for r, rev := range from {
		want := len(changesInLog(t, ix, l, map[Range]int64{r: rev}))
		if got, ok := ix.CountChanges(r, rev, math.MaxInt); !ok || got != int64(want) {
			t.Fatalf("CountChanges(%q, %d) = %d, %v; want %d", r, rev, got, ok, want)
		}
	}
}

// compareChanges checks random ranges, which may overlap. One of them starts at the compact revision.
func compareChanges(t *testing.T, r *rand.Rand, ix *Index, l *testLog) {
	t.Helper()
	first := max(ix.Compact, 1)
	from := map[Range]int64{randomRange(r): first}
	for range r.IntN(3) {
		from[randomRange(r)] = first + r.Int64N(ix.Rev-first+2)
	}
	checkChanges(t, ix, l, from)
}

// A revision may change a key more than once. Changes finds all of those changes, also at the compact revision.
func TestChangesOfOneRevision(t *testing.T) {
	l, ix := newTestLog(), NewIndex()
	do := func(request any) {
		b, results := Evaluate(ix, Env{Values: l.values}, []any{request})
		if results[0].Err != nil {
			t.Fatal(results[0].Err)
		}
		ix = b.Index(l.append(b.Entries()))
	}
	del := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("a")}}}
	for range 20 {
		do(&pb.TxnRequest{Success: []*pb.RequestOp{putOp("a", "1"), putOp("b", "2"), del, putOp("a", "3")}})
	}
	for rev := int64(2); rev <= ix.Rev; rev++ {
		from := map[Range]int64{NewRange([]byte("a"), nil): rev}
		checkChanges(t, ix, l, from)
		do(&pb.CompactionRequest{Revision: rev})
		ix, _ = pruneAll(ix, 10)
		checkChanges(t, ix, l, from)
	}
	for maxKeys, want := range []bool{false, false, true} {
		if _, ok := ix.CountChanges(Everything, ix.Rev, maxKeys); ok != want {
			t.Errorf("CountChanges of 2 keys with a limit of %d: got %v, want %v", maxKeys, ok, want)
		}
	}
}
