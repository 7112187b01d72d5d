package cluster_test

import (
	"errors"
	"net"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

// A failed background task stops the store. Run must then return the failure, instead of serving clients without a store.
func TestRunEndsWhenPeerPortFails(t *testing.T) {
	n, err := newMembers(t, 2).Open(t, 0, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	defer n.Close()
	if err := clusterOf(n).ClosePeerPort(); err != nil {
		t.Fatal(err)
	}
	if err := n.Run(t.Context()); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Run returned %v, want the error of the peer port", err)
	}
}
