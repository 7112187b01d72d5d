package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/ports"
)

// members holds the flag values for each member of a test cluster that runs in this process.
type members struct{ dir, names, peers, clients []string }

func newMembers(t *testing.T, count int) members {
	t.Helper()
	dir := t.TempDir()
	var m members
	for i := range count {
		m.names = append(m.names, fmt.Sprintf("n%d", i))
		m.dir = append(m.dir, filepath.Join(dir, m.names[i]))
		m.peers, m.clients = append(m.peers, freeURL(t)), append(m.clients, freeURL(t))
	}
	return m
}

func (m members) open(t *testing.T, i int, state string, more ...string) (*Node, error) {
	t.Helper()
	opts, err := m.options(i, state, more...)
	if err != nil {
		return nil, err
	}
	return Open(t.Context(), opts, slog.New(slog.DiscardHandler))
}

func (m members) options(i int, state string, more ...string) (config.Options, error) {
	var initial []string
	for i, name := range m.names {
		initial = append(initial, name+"="+m.peers[i])
	}
	opts, _, err := config.Load(config.Input{Args: append([]string{
		"--name=" + m.names[i], "--data-dir=" + m.dir[i], "--listen-client-urls=" + m.clients[i], "--advertise-client-urls=" + m.clients[i],
		"--listen-peer-urls=" + m.peers[i], "--initial-advertise-peer-urls=" + m.peers[i], "--initial-cluster=" + strings.Join(initial, ","),
		"--initial-cluster-state=" + state, "--bcrypt-cost=4",
	}, more...)})
	return opts, err
}

// start starts all members, and waits until each member knows the client URLs of every member.
func (m members) start(t *testing.T) (nodes []*Node, stops []func()) {
	t.Helper()
	for i := range m.names {
		n, err := m.open(t, i, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		nodes, stops = append(nodes, n), append(stops, run(t, n))
	}
	for _, n := range nodes {
		until(t, func() bool {
			all := n.group.Members()
			return len(all) == len(nodes) && !slices.ContainsFunc(all, func(m *pb.Member) bool { return len(m.ClientURLs) == 0 })
		})
	}
	return nodes, stops
}

// A member that lost its data must fail to start, whether --initial-cluster-state is "new" or "existing".
func TestLostData(t *testing.T) {
	m := newMembers(t, 3)
	_, stops := m.start(t)
	stops[2]()
	if err := os.RemoveAll(filepath.Join(m.dir[2], "member", "raft")); err != nil {
		t.Fatal(err)
	}
	n, err := m.open(t, 2, "existing")
	if err == nil {
		_ = n.Close()
	}
	if !errors.Is(err, errNoRaft) {
		t.Errorf("without the Raft log: %v", err)
	}
	if err := os.RemoveAll(m.dir[2]); err != nil {
		t.Fatal(err)
	}
	for _, state := range []string{config.ClusterStateNew, "existing"} {
		n, err := m.open(t, 2, state)
		if !errors.Is(err, errBootstrapped) {
			t.Errorf("open with state %s: got %v, want errBootstrapped", state, err)
		}
		if err == nil {
			_ = n.Close()
		}
	}
}

// A single server that lost its Raft log may have lost any acknowledged write. So it must start only with --force-new-cluster.
func TestLostRaftLog(t *testing.T) {
	m := newMembers(t, 1)
	start := func() (*Node, func()) {
		n, err := m.open(t, 0, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		stop := run(t, n)
		until(t, func() bool {
			_, err := n.store.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1)
			return err == nil
		})
		return n, stop
	}
	_, stop := start()
	stop()
	dir := filepath.Join(m.dir[0], "member", "raft")
	for _, lose := range []func() error{
		func() error { return os.RemoveAll(dir) },
		func() error { return os.Mkdir(dir, 0o700) },
	} {
		if err := lose(); err != nil {
			t.Fatal(err)
		}
		n, err := m.open(t, 0, config.ClusterStateNew)
		if !errors.Is(err, errLostRaft) {
			t.Errorf("without the Raft log: %v", err)
		}
		if err == nil {
			_ = n.Close()
		}
	}
	for _, extra := range [][]string{{"--force-new-cluster"}, nil} {
		n, err := m.open(t, 0, config.ClusterStateNew, extra...)
		if err != nil {
			t.Fatal(err)
		}
		stop := run(t, n)
		until(t, n.group.inCharge)
		if kv, err := n.store.Linearizable(t.Context()); err != nil || len(kv.Members()) != 1 {
			t.Errorf("flags %v: read error %v; want no error and one member", extra, err)
		}
		stop()
	}
}

// The leader of two members is removed. The other member continues, and the removed one refuses to restart.
func TestRemoveLeader(t *testing.T) {
	m := newMembers(t, 2)
	nodes, stops := m.start(t)
	until(t, func() bool { return nodes[0].group.inCharge() || nodes[1].group.inCharge() })
	leader, other := 0, 1
	if nodes[1].group.inCharge() {
		leader, other = 1, 0
	}
	id := nodes[leader].cluster().self()
	if _, err := nodes[leader].cluster().Change(t.Context(), &mvcc.RemoveMember{ID: id.Member}); err != nil {
		t.Logf("removing the leader: %v", err)
	}
	until(t, nodes[other].group.inCharge)
	if _, err := nodes[other].store.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1); err != nil {
		t.Error(err)
	}
	if all := nodes[other].group.Members(); len(all) != 1 {
		t.Errorf("the members are %v", all)
	}
	select {
	case <-nodes[leader].cluster().log.Removed():
	case <-nodes[leader].cluster().gone:
	}
	stops[leader]()
	for _, state := range []string{config.ClusterStateNew, "existing"} {
		n, err := m.open(t, leader, state)
		if !errors.Is(err, raft.ErrRemoved) {
			t.Errorf("started again, state %s: %v", state, err)
		}
		if err == nil {
			_ = n.Close()
		}
	}
}

// A removed member must not stop as soon as the leader reports the removal. The member's Raft log needs time to record the removal.
func TestRemovedMemberWaitsBeforeStopping(t *testing.T) {
	nodes, _ := newMembers(t, 2).start(t)
	until(t, func() bool { return nodes[0].group.inCharge() || nodes[1].group.inCharge() })
	leader, other := nodes[0], nodes[1].cluster()
	if nodes[1].group.inCharge() {
		leader, other = nodes[1], nodes[0].cluster()
	}
	id := leader.cluster().self()
	until(t, func() bool { known, _, _, _ := other.log.Leader(); return known == id.Member })
	told := time.Now()
	other.removedBy(id.Member)
	if other.ended() != nil && time.Since(told) < leaveTime {
		t.Error("the member stopped before leaveTime")
	}
	until(t, func() bool { return errors.Is(other.ended(), errRemoved) })
}

// A removed member must not start under the identity of another member. In this test the removed member has lost its Raft log,
// and its database lists only the remaining member.
func TestForceRefusesOtherMembersIdentity(t *testing.T) {
	m := newMembers(t, 2)
	nodes, stops := m.start(t)
	m.remove(t, nodes)
	stops[0]()
	stops[1]()
	if err := os.RemoveAll(filepath.Join(m.dir[0], "member", "raft")); err != nil {
		t.Fatal(err)
	}
	for _, extra := range [][]string{nil, {"--force-new-cluster"}} {
		n, err := m.open(t, 0, config.ClusterStateNew, extra...)
		if !errors.Is(err, errOtherRaft) {
			t.Errorf("open with flags %v: got %v, want errOtherRaft", extra, err)
		}
		if err == nil {
			_ = n.Close()
		}
	}
}

// A removed member cannot force a new cluster, even if it is still in Raft's configuration.
func TestForceRemoved(t *testing.T) {
	for _, configured := range []bool{false, true} {
		m := newMembers(t, 2)
		nodes, stops := m.start(t)
		if configured {
			for _, n := range nodes {
				n.cluster().configuring <- struct{}{} // blocks changes of Raft's configuration
			}
			id := nodes[0].cluster().self()
			until(t, func() bool {
				return slices.ContainsFunc(nodes, func(n *Node) bool {
					_, err := n.store.Do(t.Context(), &mvcc.RemoveMember{ID: id.Member}, 0)
					return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
				})
			})
			until(t, func() bool { return nodes[0].store.Index().Removed(id.Member) })
		} else {
			m.remove(t, nodes)
		}
		stops[0]()
		stops[1]()
		for range 2 {
			n, err := m.open(t, 0, config.ClusterStateNew, "--force-new-cluster")
			if !errors.Is(err, raft.ErrRemoved) {
				t.Errorf("still in Raft's configuration: %v: %v", configured, err)
			}
			if err == nil {
				_ = n.Close()
			}
		}
	}
}

// After an interrupted --force-new-cluster, the flag is required until the other members are removed.
func TestForceRequiredAfterInterruption(t *testing.T) {
	m := newMembers(t, 2)
	_, stops := m.start(t)
	stops[0]()
	stops[1]()
	n, err := m.open(t, 0, config.ClusterStateNew, "--force-new-cluster")
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if n, err := m.open(t, 0, config.ClusterStateNew); err == nil {
		t.Error("the member started without --force-new-cluster")
		_ = n.Close()
	}
	for _, extra := range [][]string{{"--force-new-cluster"}, nil} {
		if n, err = m.open(t, 0, config.ClusterStateNew, extra...); err != nil {
			t.Fatal(err)
		}
		stop := run(t, n)
		until(t, n.group.inCharge)
		if extra != nil {
			<-n.cluster().forceDone
		}
		if _, err := n.store.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1); err != nil || len(n.group.Members()) != 1 {
			t.Errorf("flags %v: put error %v, members %v; want no error and one member", extra, err, n.group.Members())
		}
		stop()
	}
}

func TestForceKeepsMembersAddedLater(t *testing.T) {
	m := newMembers(t, 1)
	n, err := m.open(t, 0, config.ClusterStateNew, "--force-new-cluster")
	if err != nil {
		t.Fatal(err)
	}
	run(t, n)
	<-n.cluster().forceDone // clients are served only after this
	add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{"http://127.0.0.1:1"}, IsLearner: true}, MaxLearners: 1}
	if _, err := n.cluster().Change(t.Context(), add); err != nil {
		t.Fatal(err)
	}
	_, term, _, _ := n.cluster().log.Leader()
	if err := n.cluster().assumeLeadership(t.Context(), term); err != nil {
		t.Fatal(err)
	}
	if len(n.group.Members()) != 2 {
		t.Errorf("the members are %v", n.group.Members())
	}
}

// remove removes the first of two members, and waits until that member has learned of the removal.
func (m members) remove(t *testing.T, nodes []*Node) {
	t.Helper()
	id := nodes[0].cluster().self()
	until(t, func() bool {
		for _, n := range nodes {
			if n.group.inCharge() {
				_, _ = n.cluster().Change(t.Context(), &mvcc.RemoveMember{ID: id.Member})
			}
		}
		return nodes[1].store.Index().Removed(id.Member)
	})
	until(t, func() bool { return nodes[0].store.Index().Removed(id.Member) })
	<-nodes[0].cluster().log.Removed()
}

// The store must keep the URLs of a removed member, because Raft may need that member's vote after a restart. In this test one of three
// members is down. A second member is marked as removed in the store, but is still in Raft's configuration.
func TestRemovedMemberVotesAfterRestart(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	for _, n := range nodes {
		n.cluster().configuring <- struct{}{} // blocks changes of Raft's configuration
	}
	gone := nodes[1].cluster().self()
	until(t, func() bool {
		return slices.ContainsFunc(nodes, func(n *Node) bool {
			_, err := n.store.Do(t.Context(), &mvcc.RemoveMember{ID: gone.Member}, 0)
			return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
		})
	})
	until(t, func() bool { return nodes[0].store.Index().Removed(gone.Member) })
	c := nodes[0].cluster()
	dropPending := func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return len(c.dropTimers) > 0
	}
	until(t, dropPending)
	stops[2]()
	stops[1]()
	stops[0]()
	if c.dropPeer(gone.Member); dropPending() {
		t.Error("a closed cluster still has a drop timer")
	}
	start := func(i int) *Node {
		n, err := m.open(t, i, "existing") // with "existing", the peer URLs must come from the store and not from the flags
		if err != nil {
			t.Fatal(err)
		}
		run(t, n)
		return n
	}
	start(1)
	n := start(0)
	until(t, func() bool { return n.cluster().log.Configured(gone.Member) })
	until(t, func() bool { return !n.cluster().log.Configured(gone.Member) })
	start(2)
	until(t, func() bool {
		_, err := n.store.Linearizable(t.Context())
		return err == nil && len(n.group.Members()) == 2
	})
}

// A new member without data must keep asking for the member list. It needs that list to vote, and no leader can be elected without
// its vote. In this test the cluster has one old and one new member. Both stop, and the new member restarts first.
func TestJoinerRestartsBeforeOtherMember(t *testing.T) {
	m := newMembers(t, 2)
	one := members{m.dir[:1], m.names[:1], m.peers[:1], m.clients[:1]}
	start := func(m members, i int, state string) (*Node, func()) {
		n, err := m.open(t, i, state)
		if err != nil {
			t.Fatal(err)
		}
		return n, run(t, n)
	}
	first, stop := start(one, 0, config.ClusterStateNew)
	until(t, func() bool {
		_, err := first.store.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1)
		return err == nil && first.store.Index().Member() != nil
	})
	add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{m.peers[1]}}}
	if _, err := first.cluster().Change(t.Context(), add); err != nil {
		t.Fatal(err)
	}
	joiner, err := m.open(t, 1, "existing")
	if err != nil {
		t.Fatal(err)
	}
	if err := joiner.Close(); err != nil { // as if killed
		t.Fatal(err)
	}
	stop()
	joiner, _ = start(m, 1, "existing")
	if joiner.cluster().hasAddresses() || joiner.HasLeader() {
		t.Error("the joiner already knows members or a leader")
	}
	first, _ = start(one, 0, config.ClusterStateNew)
	until(t, func() bool {
		return len(joiner.group.Members()) == 2 && (first.group.inCharge() || joiner.group.inCharge())
	})
}

// When two of three members stop, the remaining member detects that it has no quorum and that a stopped member cannot become the leader.
func TestQuorate(t *testing.T) {
	nodes, stops := newMembers(t, 3).start(t)
	last := nodes[2].cluster()
	other := nodes[1].cluster().self()
	until(t, func() bool { return last.quorate() && last.canLead(other.Member) })
	stops[0]()
	until(t, func() bool { return last.quorate() && last.canLead(other.Member) })
	stops[1]()
	until(t, func() bool { return !last.quorate() && !last.canLead(other.Member) })
	stops[2]()
}

func until(t *testing.T, so func() bool) {
	t.Helper()
	await.Until(t, "the condition", so)
}

// run runs a node until stop is called, or the test ends.
func run(t *testing.T, n *Node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- errors.Join(n.Run(ctx), n.Close()) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
	t.Cleanup(stop)
	return stop
}

func freeURL(t *testing.T) string { return "http://" + ports.Address(t) }

func (n *Node) cluster() *cluster { return n.group.(*cluster) }
