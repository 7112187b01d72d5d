package server

import (
	"context"
	"slices"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/await"
)

// As in etcd, the member list must show the client URLs of a member that is ready.
func TestReadyMemberHasClientURLs(t *testing.T) {
	m := newMembers(t, 3)
	var ready sync.WaitGroup
	for i := range m.names {
		n, err := m.open(t, i, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		run(t, n)
		ready.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
			defer cancel()
			for n.LinearizableRead(ctx) != nil {
				if ctx.Err() != nil {
					t.Error("a member never served a read")
					return
				}
			}
			id := n.cluster().self()
			if self := n.store.Index().MemberByID(id.Member); self == nil || !slices.Equal(self.ClientURLs, []string{m.clients[i]}) {
				t.Errorf("%s is ready, and is listed as %v", m.names[i], self)
			}
		})
	}
	ready.Wait()
}
