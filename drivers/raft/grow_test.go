package raft

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// After a failed Grow the server still works, and Grow can be retried.
func TestGrowFails(t *testing.T) {
	c := newCluster(t)
	l := c.open(1)
	id := Identity{Cluster: 7, Member: 1}
	b := newBatch(1, 10)
	err := l.Grow(t.Context(), id, func(Identity) (Network, error) { return nil, errSeen })
	if !errors.Is(err, errSeen) {
		t.Fatal(err)
	}
	if there, err := HasRaftLog(c.options(1).Dir); there || err != nil {
		t.Fatalf("there is a Raft log: %v", err)
	}
	if err := l.Append(t.Context(), drivers.End{}, b); err != nil {
		t.Fatal(err)
	}
	net, stop := c.network(l)
	t.Cleanup(stop)
	if err := l.Grow(t.Context(), id, net); err != nil {
		t.Fatal(err)
	}
	c.put(10)
}

// Start closes the channel that Log.Leader returned, even if the two calls race.
func TestLeaderWhileStarting(t *testing.T) {
	for range 5000 {
		l, started := new(Log), make(chan struct{})
		go func() {
			defer close(started)
			n := new(node)
			n.leader.Store(1)
			l.node.Store(n)
			l.started.All()
		}()
		leader, _, _, changed := l.Leader()
		<-started
		if leader != 0 {
			continue
		}
		select {
		case <-changed:
		default:
			t.Fatal("the channel is still open after the start")
		}
	}
}
