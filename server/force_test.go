package server

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (m members) startOne(t *testing.T, i int, more ...string) (*Node, func()) {
	t.Helper()
	n, err := m.open(t, i, config.ClusterStateNew, more...)
	if err != nil {
		t.Fatal(err)
	}
	return n, run(t, n)
}

// putSomewhere puts a key through any node that accepts it.
func putSomewhere(t *testing.T, key string, nodes ...*Node) {
	t.Helper()
	until(t, func() bool {
		return slices.ContainsFunc(nodes, func(n *Node) bool {
			_, err := n.store.Do(t.Context(), &pb.PutRequest{Key: []byte(key)}, 1)
			return err == nil
		})
	})
}

// While another member runs, --force-new-cluster must fail and change nothing. This also holds if either member has lost its Raft log.
func TestForceRefused(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	stops[2]()
	refused := func(who ...int) {
		t.Helper()
		n, err := m.open(t, 2, config.ClusterStateNew, "--force-new-cluster")
		if !errors.Is(err, errOthersRunning) {
			t.Errorf("with others running: %v", err)
		}
		if err == nil {
			_ = n.Close()
			return
		}
		for _, i := range who {
			id := nodes[i].cluster().self()
			if want := fmt.Sprintf("%x (%s) at %s", id.Member, m.names[i], m.peers[i]); !strings.Contains(err.Error(), want) {
				t.Errorf("%v: it does not name %s", err, want)
			}
		}
	}
	refused(0, 1)
	n, stop := m.startOne(t, 2)
	putSomewhere(t, "k", append(nodes[:2], n)...)
	until(t, func() bool {
		kv, err := n.store.Linearizable(t.Context())
		return err == nil && kv.Rev == 2 && len(n.group.Members()) == 3
	})
	stop()
	stops[0]()
	refused(1)

	// The flag is also refused if the running member has no quorum and no data. Member 1 starts empty, as if the cluster were new.
	stops[1]()
	if err := os.RemoveAll(m.dir[1]); err != nil {
		t.Fatal(err)
	}
	_, stop = m.startOne(t, 1)
	until(t, func() bool {
		n, err := m.open(t, 2, config.ClusterStateNew, "--force-new-cluster")
		if err == nil {
			_ = n.Close()
			t.Fatal("a new cluster was forced while an empty founder was running")
		}
		return errors.Is(err, errOthersRunning)
	})
	if err := os.RemoveAll(filepath.Join(m.dir[2], "member", "raft")); err != nil {
		t.Fatal(err)
	}
	refused()
	stop()
	n, _ = m.startOne(t, 2, "--force-new-cluster")
	<-n.cluster().forceDone
	if len(n.group.Members()) != 1 {
		t.Errorf("the members are %v", n.group.Members())
	}
}

func TestForceIgnoresOtherClusters(t *testing.T) {
	m := newMembers(t, 2)
	_, stops := m.start(t)
	stops[0]()
	stops[1]()
	strangers := newMembers(t, 2)
	strangers.peers[0] = m.peers[1]
	nodes, _ := strangers.start(t)
	n, _ := m.startOne(t, 0, "--force-new-cluster")
	<-n.cluster().forceDone
	if len(n.group.Members()) != 1 || len(nodes[0].group.Members()) != 2 {
		t.Errorf("the members are %v, those of the other cluster %v", n.group.Members(), nodes[0].group.Members())
	}
}

// Using --force-new-cluster on one member must not stop the rest of the old cluster. The forced member tells the others that they were
// removed. The others ignore that report, because they have their own leader.
func TestForceDoesNotStopOldCluster(t *testing.T) {
	m := newMembers(t, 3)
	_, stops := m.start(t)
	for _, stop := range stops {
		stop()
	}
	forced, err := m.open(t, 2, config.ClusterStateNew, "--force-new-cluster")
	if err != nil {
		t.Fatal(err)
	}
	a, _ := m.startOne(t, 0)
	b, _ := m.startOne(t, 1)
	putSomewhere(t, "k", a, b)
	run(t, forced)
	<-forced.cluster().forceDone
	id := forced.cluster().self()
	for _, n := range []*Node{a, b} {
		c := n.cluster()
		until(t, func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.removalReports.heard[id.Member] || c.ended() != nil
		})
	}
	for _, n := range []*Node{a, b} {
		if err := n.cluster().ended(); err != nil || len(n.group.Members()) != 3 {
			t.Fatalf("stop reason %v, members %v; want a running server with 3 members", err, n.group.Members())
		}
	}
	putSomewhere(t, "k", a, b)
	if !forced.group.inCharge() || len(forced.group.Members()) != 1 {
		t.Errorf("forced member: got members %v, want it to lead alone", forced.group.Members())
	}
}

// A member that was removed while it was down restarts without a leader. So it must accept a report of its removal from any member.
func TestRemovedWhileAway(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	gone := nodes[2].cluster().self()
	stops[2]()
	until(t, func() bool {
		return slices.ContainsFunc(nodes[:2], func(n *Node) bool {
			_, err := n.cluster().Change(t.Context(), &mvcc.RemoveMember{ID: gone.Member})
			return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
		})
	})
	n, _ := m.startOne(t, 2)
	until(t, func() bool { return errors.Is(n.cluster().ended(), errRemoved) })
}

func TestRemovalBelievedOnlyWithoutLeader(t *testing.T) {
	const timeout = 3 * time.Second
	type heard struct {
		led  bool
		at   time.Duration
		want bool
	}
	for what, all := range map[string][]heard{
		"no leader":                {{false, 0, false}, {false, time.Second, false}, {false, 2 * time.Second, false}, {false, 3 * time.Second, true}},
		"a leader":                 {{true, 0, false}, {true, 2 * time.Second, false}, {true, 4 * time.Second, false}, {true, 6 * time.Second, false}},
		"an election":              {{true, 0, false}, {false, time.Second, false}, {false, 3 * time.Second, false}, {true, 3500 * time.Millisecond, false}, {false, 4 * time.Second, false}, {false, 6 * time.Second, false}, {false, 7 * time.Second, true}},
		"one election and another": {{false, 0, false}, {false, time.Second, false}, {false, time.Hour, false}, {false, time.Hour + 2*time.Second, false}, {false, time.Hour + 3*time.Second, true}},
	} {
		var h removalReports
		began := time.Now()
		for _, x := range all {
			if got := h.believed(x.led, began.Add(x.at), timeout); got != x.want {
				t.Errorf("%s: believed = %v at %v, want the opposite", what, got, x.at)
			}
		}
	}
}
