package cluster_test

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// A member catches up even if the leader's peer URL changed while the member was down. The member must learn the new URL from the
// leader's announcement. It cannot learn the URL from the log, because it receives log entries only after it has replied to the leader.
func TestLeaderMovedWhileAway(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		stops[2]()
		moved := clusterOf(nodes[0]).Self()
		update := &mvcc.UpdateMember{ID: moved.Member, PeerURLs: []string{nt.FreeURL(t)}}
		await.Until(t, "the change of the peer URL", func() bool {
			return slices.ContainsFunc(nodes[:2], func(n *nt.Node) bool {
				_, err := clusterOf(n).Change(t.Context(), update)
				return err == nil
			})
		})
		stops[0]()
		now := m
		now.Peers = slices.Clone(m.Peers)
		now.Peers[0] = update.PeerURLs[0]
		first, err := now.Open(t, 0, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, first)
		// Transfer the leadership to member 0, whose URL changed. Member 1 knows the new URL from the log.
		await.Until(t, "the moved member to lead", func() bool {
			if !first.Group.InCharge() {
				_ = clusterOf(nodes[1]).MoveLeader(t.Context(), moved.Member)
			}
			return first.Group.InCharge()
		})
		putSomewhere(t, "k", first, nodes[1])
		last, err := m.Open(t, 2, "existing") // member 2 has the old URL both in its log and in its flags
		if err != nil {
			t.Fatal(err)
		}
		if at := last.Data.Index().MemberByID(moved.Member).PeerURLs; !slices.Equal(at, m.Peers[:1]) {
			t.Fatalf("got leader URLs %v, want the old ones", at)
		}
		nt.Run(t, last)
		await.Until(t, "the returning member to catch up and learn the new URL", func() bool {
			if !first.Group.InCharge() { // an election changed the leader; the test needs the moved member as the leader
				_ = clusterOf(nodes[1]).MoveLeader(t.Context(), moved.Member)
			}
			return last.Data.Index().Rev == first.Data.Index().Rev &&
				slices.Equal(last.Data.Index().MemberByID(moved.Member).PeerURLs, update.PeerURLs)
		})
		await.Until(t, "a linearizable read on the returning member", func() bool {
			_, err := last.Data.Linearizable(t.Context())
			return err == nil
		})
	})
}

// A returning member accepts the log from a leader that was added while the returning member was down.
func TestLeaderAddedWhileAway(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const id = 0xadded
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		stops[2]()
		more := newMembers(t, 1)
		grown := nt.Members{
			Names: append(slices.Clone(m.Names), "n3"), Dir: slices.Concat(m.Dir, more.Dir),
			Peers: slices.Concat(m.Peers, more.Peers), Clients: slices.Concat(m.Clients, more.Clients), Machine: m.Machine,
		}
		add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: more.Peers}}
		await.Until(t, "the new member to be added", func() bool {
			return slices.ContainsFunc(nodes[:2], func(n *nt.Node) bool {
				_, err := clusterOf(n).Change(t.Context(), add)
				return err == nil || n.Data.Index().MemberByID(id) != nil
			})
		})
		added, err := grown.Open(t, 3, "existing")
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, added)
		lead := func() bool {
			for _, n := range nodes[:2] {
				if n.Group.InCharge() {
					_ = clusterOf(n).MoveLeader(t.Context(), id)
				}
			}
			return added.Group.InCharge()
		}
		await.Until(t, "the added member to lead", lead)
		putSomewhere(t, "k", added)
		last, err := m.Open(t, 2, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, last)
		await.Until(t, "the returning member to catch up", func() bool {
			return lead() && last.Data.Index().Rev == added.Data.Index().Rev
		})
	})
}
