package mvcc

import (
	"cmp"
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// The tombstones of a range delete share one log entry. A compaction at the delete's revision must keep that entry, even if the same
// transaction puts one of the deleted keys again.
func TestPruneKeepsSharedTombstones(t *testing.T) {
	put := func(k string) *pb.PutRequest { return &pb.PutRequest{Key: []byte(k), Value: []byte("v")} }
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}}},
		{Request: &pb.RequestOp_RequestPut{RequestPut: put("b")}},
	}}
	b, results := Evaluate(NewIndex(), Env{MinLeaseTTL: 1}, []any{put("a"), put("b"), put("c"), txn, &pb.CompactionRequest{Revision: 5}})
	for _, r := range results {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	ix := b.Index(drivers.End{Position: b.next() - 1})
	keys, _ := ix.Prunable("", 5, 100)
	freed := Positions(ix.Edit(false).Prune(keys, 5))
	for _, pos := range freed {
		if pos > 3 {
			t.Errorf("position %d is freed: the entry of revision 5 is kept", pos)
		}
	}
	if len(freed) != 3 {
		t.Errorf("freed %v, want the three puts before revision 5", freed)
	}
}

func TestPruneSaysWhatSupersededEachVersion(t *testing.T) {
	s := storeAfter(t, putValue("a", "1"), putValue("a", "22"), deleteOf("a"), putValue("a", ""), putValue("b", ""),
		putValue("b", ""), &pb.CompactionRequest{Revision: 6})
	keys, _ := s.Prunable("", s.Compact, 100)
	assert.Equal(t, fmt.Sprint(keys), "[a]")
	want := []Freed{{Position: 1, By: 2, Size: 2}, {Position: 2, By: 3, Size: 3}, {Position: 3, By: 3, Size: 1}}
	for _, got := range [][]Freed{s.Edit(false).Prune([]string{"a", "b", "missing"}, s.Compact), s.Edit(false).TakeSuperseded(s.End.Position)} {
		slices.SortFunc(got, func(a, b Freed) int { return cmp.Compare(a.Position, b.Position) })
		if !slices.Equal(got, want) {
			t.Errorf("freed %+v, want %+v", got, want)
		}
	}
}
