package cluster_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// A member that lost its data must fail to start, whether --initial-cluster-state is "new" or "existing".
func TestLostData(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		_, stops := m.Start(t)
		stops[2]()
		if err := os.RemoveAll(filepath.Join(m.Dir[2], "member", "raft")); err != nil {
			t.Fatal(err)
		}
		n, err := m.Open(t, 2, "existing")
		if err == nil {
			_ = n.Close()
		}
		if !errors.Is(err, start.ErrNoRaft) {
			t.Errorf("without the Raft log: %v", err)
		}
		if err := os.RemoveAll(m.Dir[2]); err != nil {
			t.Fatal(err)
		}
		for _, state := range []string{config.ClusterStateNew, "existing"} {
			n, err := m.Open(t, 2, state)
			if !errors.Is(err, start.ErrBootstrapped) {
				t.Errorf("open with state %s: got %v, want errBootstrapped", state, err)
			}
			if err == nil {
				_ = n.Close()
			}
		}
	})
}

// A single server that lost its Raft log may have lost any acknowledged write. So it must start only with --force-new-cluster.
func TestLostRaftLog(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 1)
		nodes, stops := m.Start(t)
		nt.Must[any](t)(nodes[0].Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1))
		stops[0]()
		dir := filepath.Join(m.Dir[0], "member", "raft")
		for _, lose := range []func() error{
			func() error { return os.RemoveAll(dir) },
			func() error { return os.Mkdir(dir, 0o700) },
		} {
			if err := lose(); err != nil {
				t.Fatal(err)
			}
			n, err := m.Open(t, 0, config.ClusterStateNew)
			if !errors.Is(err, start.ErrLostRaft) {
				t.Errorf("without the Raft log: %v", err)
			}
			if err == nil {
				_ = n.Close()
			}
		}
		for _, extra := range [][]string{{"--force-new-cluster"}, nil} {
			n, err := m.Open(t, 0, config.ClusterStateNew, extra...)
			if err != nil {
				t.Fatal(err)
			}
			stop := nt.Run(t, n)
			await.Until(t, "the member to lead", n.Group.InCharge)
			if kv, err := n.Data.Linearizable(t.Context()); err != nil || len(kv.Members()) != 1 {
				t.Errorf("flags %v: read error %v; want no error and one member", extra, err)
			}
			stop()
		}
	})
}

// The leader of two members is removed. The other member continues, and the removed one refuses to restart.
func TestRemoveLeader(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		nodes, stops := m.Start(t)
		await.Until(t, "a leader", func() bool { return nodes[0].Group.InCharge() || nodes[1].Group.InCharge() })
		leader, other := 0, 1
		if nodes[1].Group.InCharge() {
			leader, other = 1, 0
		}
		id := clusterOf(nodes[leader]).Self()
		if _, err := clusterOf(nodes[leader]).Change(t.Context(), &mvcc.RemoveMember{ID: id.Member}); err != nil {
			t.Logf("removing the leader: %v", err)
		}
		await.Until(t, "the other member to lead", nodes[other].Group.InCharge)
		if _, err := nodes[other].Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1); err != nil {
			t.Error(err)
		}
		if all := nodes[other].Group.Members(); len(all) != 1 {
			t.Errorf("the members are %v", all)
		}
		select {
		case <-clusterOf(nodes[leader]).Log().Removed():
		case <-clusterOf(nodes[leader]).Gone():
		}
		stops[leader]()
		for _, state := range []string{config.ClusterStateNew, "existing"} {
			n, err := m.Open(t, leader, state)
			if !errors.Is(err, raft.ErrRemoved) {
				t.Errorf("started again, state %s: %v", state, err)
			}
			if err == nil {
				_ = n.Close()
			}
		}
	})
}

// A removed member must not stop as soon as the leader reports the removal. The member's Raft log needs time to record the removal.
func TestRemovedMemberWaitsBeforeStopping(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		nodes, _ := newMembers(t, 2).Start(t)
		await.Until(t, "a leader", func() bool { return nodes[0].Group.InCharge() || nodes[1].Group.InCharge() })
		leader, other := nodes[0], clusterOf(nodes[1])
		if nodes[1].Group.InCharge() {
			leader, other = nodes[1], clusterOf(nodes[0])
		}
		id := clusterOf(leader).Self()
		await.Until(t, "the follower to know the leader", func() bool { known, _, _, _ := other.Log().Leader(); return known == id.Member })
		told := time.Now()
		other.RemovedBy(id.Member)
		if other.Ended() != nil && time.Since(told) < cluster.LeaveTime {
			t.Error("the member stopped before leaveTime")
		}
		await.Until(t, "the removed member to stop", func() bool { return errors.Is(other.Ended(), cluster.ErrRemoved) })
	})
}

// A removed member must not start under the identity of another member. In this test the removed member has lost its Raft log,
// and its database lists only the remaining member.
func TestForceRefusesOtherMembersIdentity(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		nodes, stops := m.Start(t)
		m.remove(t, nodes)
		stops[0]()
		stops[1]()
		if err := os.RemoveAll(filepath.Join(m.Dir[0], "member", "raft")); err != nil {
			t.Fatal(err)
		}
		for _, extra := range [][]string{nil, {"--force-new-cluster"}} {
			n, err := m.Open(t, 0, config.ClusterStateNew, extra...)
			if !errors.Is(err, start.ErrOtherRaft) {
				t.Errorf("open with flags %v: got %v, want errOtherRaft", extra, err)
			}
			if err == nil {
				_ = n.Close()
			}
		}
	})
}

// A removed member cannot force a new cluster, even if it is still in Raft's configuration.
func TestForceRemoved(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for _, configured := range []bool{false, true} {
			m := newMembers(t, 2)
			nodes, stops := m.Start(t)
			if configured {
				for _, n := range nodes {
					clusterOf(n).HoldConfiguration() // blocks changes of Raft's configuration
				}
				id := clusterOf(nodes[0]).Self()
				await.Until(t, "the removal to be committed", func() bool {
					return slices.ContainsFunc(nodes, func(n *nt.Node) bool {
						_, err := n.Data.Do(t.Context(), &mvcc.RemoveMember{ID: id.Member}, 0)
						return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
					})
				})
				await.Until(t, "the removed member to apply its removal", func() bool { return nodes[0].Data.Index().Removed(id.Member) })
			} else {
				m.remove(t, nodes)
			}
			stops[0]()
			stops[1]()
			for range 2 {
				n, err := m.Open(t, 0, config.ClusterStateNew, "--force-new-cluster")
				if !errors.Is(err, raft.ErrRemoved) {
					t.Errorf("still in Raft's configuration: %v: %v", configured, err)
				}
				if err == nil {
					_ = n.Close()
				}
			}
		}
	})
}

// After an interrupted --force-new-cluster, the flag is required until the other members are removed. Until then the member is not
// in charge, although it leads.
func TestForceRequiredAfterInterruption(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		_, stops := m.Start(t)
		stops[0]()
		stops[1]()
		n, err := m.Open(t, 0, config.ClusterStateNew, "--force-new-cluster")
		if err != nil {
			t.Fatal(err)
		}
		await.Until(t, "the member to lead", func() bool {
			_, _, leading, _ := clusterOf(n).Log().Leader()
			return leading
		})
		if n.Group.InCharge() {
			t.Error("the member is in charge before it has removed the other member")
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
		if n, err := m.Open(t, 0, config.ClusterStateNew); err == nil {
			t.Error("the member started without --force-new-cluster")
			_ = n.Close()
		}
		for _, extra := range [][]string{{"--force-new-cluster"}, nil} {
			if n, err = m.Open(t, 0, config.ClusterStateNew, extra...); err != nil {
				t.Fatal(err)
			}
			stop := nt.Run(t, n)
			await.Until(t, "the member to lead", n.Group.InCharge)
			if _, err := n.Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1); err != nil || len(n.Group.Members()) != 1 {
				t.Errorf("flags %v: put error %v, members %v; want no error and one member", extra, err, n.Group.Members())
			}
			stop()
		}
	})
}

func TestForceKeepsMembersAddedLater(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 1)
		n, err := m.Open(t, 0, config.ClusterStateNew, "--force-new-cluster")
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, n)
		<-clusterOf(n).ForceDone() // clients are served only after this
		add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{"http://127.0.0.1:1"}, IsLearner: true}, MaxLearners: 1}
		if _, err := clusterOf(n).Change(t.Context(), add); err != nil {
			t.Fatal(err)
		}
		_, term, _, _ := clusterOf(n).Log().Leader()
		if err := clusterOf(n).AssumeLeadership(t.Context(), term); err != nil {
			t.Fatal(err)
		}
		if len(n.Group.Members()) != 2 {
			t.Errorf("the members are %v", n.Group.Members())
		}
	})
}

// remove removes the first of two members, and waits until that member has learned of the removal.
func (m members) remove(t *testing.T, nodes []*nt.Node) {
	t.Helper()
	id := clusterOf(nodes[0]).Self()
	await.Until(t, "the removal to be committed", func() bool {
		for _, n := range nodes {
			if n.Group.InCharge() {
				_, _ = clusterOf(n).Change(t.Context(), &mvcc.RemoveMember{ID: id.Member})
			}
		}
		return nodes[1].Data.Index().Removed(id.Member)
	})
	await.Until(t, "the removed member to apply its removal", func() bool { return nodes[0].Data.Index().Removed(id.Member) })
	<-clusterOf(nodes[0]).Log().Removed()
}

// The store must keep the URLs of a removed member, because Raft may need that member's vote after a restart. In this test one of three
// members is down. A second member is marked as removed in the store, but is still in Raft's configuration.
func TestRemovedMemberVotesAfterRestart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		for _, n := range nodes {
			clusterOf(n).HoldConfiguration() // blocks changes of Raft's configuration
		}
		gone := clusterOf(nodes[1]).Self()
		await.Until(t, "the removal to be committed", func() bool {
			return slices.ContainsFunc(nodes, func(n *nt.Node) bool {
				_, err := n.Data.Do(t.Context(), &mvcc.RemoveMember{ID: gone.Member}, 0)
				return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
			})
		})
		await.Until(t, "the first member to apply the removal", func() bool { return nodes[0].Data.Index().Removed(gone.Member) })
		c := clusterOf(nodes[0])
		await.Until(t, "the removed member's drop from Raft to be pending", c.DropPending)
		stops[2]()
		stops[1]()
		stops[0]()
		if c.DropPeer(gone.Member); c.DropPending() {
			t.Error("a closed cluster still has a drop timer")
		}
		start := func(i int) *nt.Node {
			n, err := m.Open(t, i, "existing") // with "existing", the peer URLs must come from the store and not from the flags
			if err != nil {
				t.Fatal(err)
			}
			nt.Run(t, n)
			return n
		}
		start(1)
		n := start(0)
		await.Until(t, "the removed member to be in Raft's configuration", func() bool {
			return clusterOf(n).Log().Configured(gone.Member)
		})
		await.Until(t, "the removed member to leave Raft's configuration", func() bool {
			return !clusterOf(n).Log().Configured(gone.Member)
		})
		start(2)
		await.Until(t, "a linearizable read with two members", func() bool {
			_, err := n.Data.Linearizable(t.Context())
			return err == nil && len(n.Group.Members()) == 2
		})
	})
}

// A new member without data must keep asking for the member list. It needs that list to vote, and no leader can be elected without
// its vote. In this test the cluster has one old and one new member. Both stop, and the new member restarts first.
func TestJoinerRestartsBeforeOtherMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		one := members{m.First(1)}
		start := func(m members, i int, state string) (*nt.Node, func()) {
			n, err := m.Open(t, i, state)
			if err != nil {
				t.Fatal(err)
			}
			return n, nt.Run(t, n)
		}
		first, stop := start(one, 0, config.ClusterStateNew)
		await.Until(t, "the first member to take a write", func() bool {
			_, err := first.Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1)
			return err == nil && first.Data.Index().Member() != nil
		})
		add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{m.Peers[1]}}}
		if _, err := clusterOf(first).Change(t.Context(), add); err != nil {
			t.Fatal(err)
		}
		joiner, err := m.Open(t, 1, "existing")
		if err != nil {
			t.Fatal(err)
		}
		if err := joiner.Close(); err != nil { // as if killed
			t.Fatal(err)
		}
		stop()
		joiner, _ = start(m, 1, "existing")
		if clusterOf(joiner).HasAddresses() || joiner.Store().HasLeader() {
			t.Error("the joiner already knows members or a leader")
		}
		first, _ = start(one, 0, config.ClusterStateNew)
		await.Until(t, "two members and a leader", func() bool {
			return len(joiner.Group.Members()) == 2 && (first.Group.InCharge() || joiner.Group.InCharge())
		})
	})
}

// When two of three members stop, the remaining member detects that it has no quorum and that a stopped member cannot become the leader.
func TestQuorate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		nodes, stops := newMembers(t, 3).Start(t)
		last := clusterOf(nodes[2])
		other := clusterOf(nodes[1]).Self()
		await.Until(t, "a quorum of three members", func() bool { return last.Quorate() && last.CanLead(other.Member) })
		stops[0]()
		await.Until(t, "a quorum of two members", func() bool { return last.Quorate() && last.CanLead(other.Member) })
		stops[1]()
		await.Until(t, "the loss of the quorum", func() bool { return !last.Quorate() && !last.CanLead(other.Member) })
		stops[2]()
	})
}

// members adds this package's helpers to nt.Members.
type members struct{ nt.Members }

func newMembers(t *testing.T, count int) members { return members{nt.NewMembers(t, count)} }

func clusterOf(n *nt.Node) *cluster.Cluster { return n.Group.(*cluster.Cluster) }
