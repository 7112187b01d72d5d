package sqllog

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
)

// TestPruningInSlices: each step of Prune removes a limited number of versions, so commits do not wait long.
func TestPruningInSlices(t *testing.T) {
	s := start(t, memory.NewDatabase())
	for range 300 {
		batch := &pb.TxnRequest{}
		for i := range 100 {
			batch.Success = append(batch.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put(fmt.Sprint("k", i), "v")}})
		}
		s.must(batch)
	}
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	ix := s.Index()
	keys, _ := ix.Prunable("", ix.Compact, visitedKeys)
	if n := len(prunedTogether(ix, keys)); n != prunedAtOnce/300 {
		t.Errorf("%d keys of 300 versions are pruned together, want %d", n, prunedAtOnce/300)
	}
	s.prune()
	if keys, _ = s.Index().Prunable("", ix.Compact, visitedKeys); len(keys) > 0 {
		t.Errorf("%d keys are left", len(keys))
	}
}
