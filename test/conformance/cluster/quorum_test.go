package cluster

import (
	"context"
	"net/http"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestAliveWithoutQuorum checks that /livez succeeds without a quorum, although writes block.
// If this liveness probe failed, the member would be restarted, and a restart cannot restore the quorum.
func TestAliveWithoutQuorum(t *testing.T) {
	c := newCluster(t)
	leader, _ := c.awaitLeader()
	for _, n := range c.nodes {
		if n != leader {
			if err := n.Kill(); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := leader.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); err == nil {
		t.Error("a put without a majority was acknowledged")
	}
	c.until("/livez to succeed", func(ctx context.Context) bool {
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+leader.Endpoint+"/livez", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
}
