package cluster

import (
	"context"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestHashOfCompactions checks that HashKV at a compacted revision returns etcd's hash on every member.
// The result must not depend on how many compacted entries the member has already removed (scrubbed) from its log.
func TestHashOfCompactions(t *testing.T) {
	c := newCluster(t)
	_, follower := c.awaitLeader()
	for i := range 8 {
		if _, err := follower.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: fmt.Appendf(nil, "v%d", i+1)}); err != nil {
			t.Fatal(err)
		}
	}
	for _, rev := range []int64{3, 5} {
		if _, err := follower.Compact(t.Context(), &pb.CompactionRequest{Revision: rev}); err != nil {
			t.Fatal(err)
		}
	}
	for _, want := range []*pb.HashKVResponse{ // recorded from a single etcd 3.7.4
		{HashRevision: 3, CompactRevision: -1, Hash: 3318701102},
		{HashRevision: 5, CompactRevision: 3, Hash: 945550306},
		{HashRevision: 6, CompactRevision: 5, Hash: 797920300},
	} {
		for _, n := range c.nodes {
			c.until(fmt.Sprintf("%s's hash at %d, with compact revision %d", n.Name, want.HashRevision, want.CompactRevision), func(ctx context.Context) bool {
				got, err := n.HashKV(ctx, &pb.HashKVRequest{Revision: want.HashRevision})
				if err != nil || got.CompactRevision != want.CompactRevision {
					return false
				}
				if got.Hash != want.Hash || got.HashRevision != want.HashRevision {
					t.Errorf("%s has the hash %d at %d, want %d", n.Name, got.Hash, got.HashRevision, want.Hash)
				}
				return true
			})
		}
	}
}
