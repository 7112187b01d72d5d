package cluster_test

import (
	"context"
	"slices"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// As in etcd, the member list must show the client URLs of a member that is ready.
func TestReadyMemberHasClientURLs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		var ready sync.WaitGroup
		for i := range m.Names {
			n, err := m.Open(t, i, config.ClusterStateNew)
			if err != nil {
				t.Fatal(err)
			}
			nt.Run(t, n)
			ready.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
				defer cancel()
				for n.Store().LinearizableRead(ctx) != nil {
					if ctx.Err() != nil {
						t.Error("a member never served a read")
						return
					}
				}
				id := clusterOf(n).Self()
				if self := n.Data.Index().MemberByID(id.Member); self == nil || !slices.Equal(self.ClientURLs, []string{m.Clients[i]}) {
					t.Errorf("%s is ready, and is listed as %v", m.Names[i], self)
				}
			})
		}
		ready.Wait()
	})
}
