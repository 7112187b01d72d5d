package cluster_test

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// restore creates a member's data directory as a restore does. Different values of id simulate different snapshots.
func (m members) restore(t *testing.T, i int, id drivers.BatchID) {
	t.Helper()
	opts, err := m.Options(i, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	founders, self, err := datastore.Founding(&opts.Founding)
	if err != nil {
		t.Fatal(err)
	}
	path, err := datadir.DatabasePath(opts.DataDir)
	if err != nil {
		t.Fatal(err)
	}
	log, err := sqlite.Open(t.Context(), sqlite.Options{Path: path})
	if err != nil {
		t.Fatal(err)
	}
	b, results := mvcc.Evaluate(mvcc.NewIndex().Edit(false).Index(drivers.End{}), mvcc.Env{}, []any{founders})
	batch := &drivers.Batch{ID: id, Time: time.Unix(0, 0), Entries: b.Entries()}
	if err := errors.Join(results[0].Err, log.Append(t.Context(), drivers.End{}, batch), log.Close()); err != nil {
		t.Fatal(err)
	}
	var voters []uint64
	for _, f := range founders.Members {
		voters = append(voters, f.ID)
	}
	end := drivers.End{Position: int64(len(batch.Entries)), Batch: id}
	if err := raft.Bootstrap(raft.Options{Dir: datastore.Dirs(&opts).RaftDir()}, raft.Identity{Cluster: founders.ClusterID, Member: self}, voters, end); err != nil {
		t.Fatal(err)
	}
}

// again deletes a member's data directory and restores it.
func (m members) again(t *testing.T, i int, id drivers.BatchID) {
	t.Helper()
	if err := os.RemoveAll(m.Dir[i]); err != nil {
		t.Fatal(err)
	}
	m.restore(t, i, id)
}

// The cluster refuses a member that was restored a second time, because that member has lost acknowledged writes. This holds whether
// the member starts before or after the others.
func TestRestoredAgain(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		snapshot := drivers.BatchID{1}
		for i := range m.Names {
			m.restore(t, i, snapshot)
		}
		nodes, stops := m.Start(t)
		putSomewhere(t, "k", nodes...)
		stops[0]()
		// A plain restart is accepted.
		n, stop := m.StartOne(t, 0)
		putSomewhere(t, "l", n, nodes[1], nodes[2])
		stop()
		for _, state := range []string{config.ClusterStateNew, "existing"} {
			m.again(t, 0, snapshot)
			n, err := m.Open(t, 0, state)
			if err == nil {
				_ = n.Close()
			}
			if !errors.Is(err, start.ErrBootstrapped) {
				t.Errorf("open with state %s: got %v, want errBootstrapped", state, err)
			}
		}

		// The restored member starts while the others are down. It must not form a majority with the first member that comes back.
		stops[1]()
		stops[2]()
		n, err := m.Open(t, 0, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		ended := make(chan error, 1)
		go func() { ended <- errors.Join(n.Run(t.Context()), n.Close()) }()
		other, _ := m.StartOne(t, 2)
		if err := <-ended; !errors.Is(err, start.ErrBootstrapped) {
			t.Errorf("Run: got %v, want errBootstrapped", err)
		}
		if other.Group.InCharge() {
			t.Error("the vote of the restored member was counted")
		}
		n, err = m.Open(t, 0, config.ClusterStateNew)
		if err == nil {
			_ = n.Close()
		}
		if !errors.Is(err, start.ErrBootstrapped) {
			t.Errorf("started again: %v", err)
		}
		last, _ := m.StartOne(t, 1)
		putSomewhere(t, "m", last, other)
	})
}

// A member loses its data, and restarts while the others are down. So it bootstraps the same cluster a second time.
// That member must stop when another member comes back.
func TestFoundedAgain(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		_, stops := m.Start(t)
		for _, stop := range stops {
			stop()
		}
		if err := os.RemoveAll(m.Dir[0]); err != nil {
			t.Fatal(err)
		}
		n, err := m.Open(t, 0, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		ended := make(chan error, 1)
		go func() { ended <- errors.Join(n.Run(t.Context()), n.Close()) }()
		m.StartOne(t, 1)
		if err := <-ended; !errors.Is(err, start.ErrBootstrapped) {
			t.Errorf("Run: got %v, want errBootstrapped", err)
		}
	})
}

// The cluster refuses a member until that member is restored from the same snapshot as the others.
// A member that joins later inherits the cluster's raft.Identity.Origin, which identifies the snapshot.
func TestRestoredFromDifferentSnapshot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		snapshot := drivers.BatchID{1}
		m.restore(t, 0, snapshot)
		m.restore(t, 1, snapshot)
		m.restore(t, 2, drivers.BatchID{2})
		apart := func(others ...int) {
			t.Helper()
			n, stop := m.StartOne(t, 2)
			defer stop()
			for _, other := range others {
				id := m.identity(t, other)
				await.Until(t, "the refusal of a member with another origin", func() bool {
					conn, err := clusterOf(n).Connections().Conn(id.Member)
					if err != nil {
						return false
					}
					_, err = cluster.HashOf(t.Context(), conn, 0)
					return errors.Is(err, peer.ErrOtherOrigin)
				})
			}
		}
		first, _ := m.StartOne(t, 0)
		apart(0)
		second, _ := m.StartOne(t, 1)
		putSomewhere(t, "k", first, second)
		apart(0, 1)
		if err := os.RemoveAll(m.Dir[2]); err != nil {
			t.Fatal(err)
		}
		apart(0, 1) // member 2 starts without data, as an initial member of a new cluster
		m.again(t, 2, snapshot)
		third, _ := m.StartOne(t, 2)
		has := func(n *nt.Node, revision int64) {
			t.Helper()
			await.Until(t, fmt.Sprint("a linearizable read of revision ", revision), func() bool {
				ix, err := n.Data.Linearizable(t.Context())
				return err == nil && ix.Rev >= revision // the revision can be higher: a retried put may have been applied twice
			})
		}
		has(third, 2)

		// Replace a member.
		gone := m.identity(t, 1)
		await.Until(t, "the removal to be committed", func() bool {
			for _, n := range []*nt.Node{first, second, third} { // one of the three is the leader
				_, _ = clusterOf(n).Change(t.Context(), &mvcc.RemoveMember{ID: gone.Member})
			}
			return first.Data.Index().MemberByID(gone.Member) == nil
		})
		await.Until(t, "the removed member to stop", func() bool { return clusterOf(second).Ended() != nil })
		m.Peers[1], m.Dir[1] = nt.FreeURL(t), t.TempDir()
		add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: m.Peers[1:2]}}
		await.Until(t, "both members to list the new one", func() bool {
			for _, n := range []*nt.Node{first, third} {
				_, _ = clusterOf(n).Change(t.Context(), add)
			}
			return first.Data.Index().MemberByID(77) != nil && third.Data.Index().MemberByID(77) != nil
		})
		n, err := m.Open(t, 1, "existing")
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, n)
		has(n, 2)
		if id := clusterOf(n).Self(); id.Origin == 0 {
			t.Error("the new member has no origin")
		}
	})
}

// identity returns the IDs that are computed from the flags of member i.
func (m members) identity(t *testing.T, i int) raft.Identity {
	t.Helper()
	opts, err := m.Options(i, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	founders, self, err := datastore.Founding(&opts.Founding)
	if err != nil {
		t.Fatal(err)
	}
	return raft.Identity{Cluster: founders.ClusterID, Member: self}
}

// The other members may still have the old data. If the operator started them, they would elect a leader, and undo the restore.
func TestRestoredMemberDoesNotAdviseToStartTheOthers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m, snapshot := newMembers(t, 3), drivers.BatchID{1}
		m.restore(t, 0, snapshot)
		first, _ := m.StartOne(t, 0)
		if way, sure := clusterOf(first).Absence().OfLeader.Sure(); sure {
			t.Errorf("before its first leader, the member advises %v", way)
		}

		m.restore(t, 1, snapshot)
		second, stop := m.StartOne(t, 1)
		putSomewhere(t, "k", first, second)
		await.Until(t, "the member to publish its URLs", func() bool {
			return len(first.Data.Index().MemberByID(m.identity(t, 0).Member).ClientURLs) > 0
		})
		stop()
		await.Until(t, "the advice to start the others", func() bool {
			_, sure := clusterOf(first).Absence().OfLeader.Sure()
			return sure
		})
	})
}
