package server

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// highID is above the ID of the voter. Raft reserves the two highest IDs.
const highID = math.MaxUint64 - 2

// awaitReady waits until the node serves clients.
func awaitReady(t *testing.T, n *Node) {
	t.Helper()
	select {
	case <-n.Ready():
	case <-time.After(time.Minute):
		t.Fatal("the server is not ready")
	}
}

// stoppedLearner returns a stopped cluster of a voter and a learner with the given ID. Both have the key "k".
func stoppedLearner(t *testing.T, id uint64) members {
	m := newMembers(t, 2)
	voter, stopVoter := members{m.dir[:1], m.names[:1], m.peers[:1], m.clients[:1]}.startOne(t, 0)
	awaitReady(t, voter)
	putSomewhere(t, "k", voter)
	add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: m.peers[1:], IsLearner: true}, MaxLearners: 1}
	if _, err := voter.cluster().Change(t.Context(), add); err != nil {
		t.Fatal(err)
	}
	learner, err := m.open(t, 1, config.ClusterStateExisting)
	if err != nil {
		t.Fatal(err)
	}
	stopLearner := run(t, learner)
	awaitReady(t, learner)
	stopLearner()
	stopVoter()
	return m
}

func TestForceOnLearner(t *testing.T) {
	for _, id := range []uint64{1, highID} {
		t.Run(fmt.Sprintf("%x", id), func(t *testing.T) {
			m := stoppedLearner(t, id)
			for _, flags := range [][]string{{"--force-new-cluster"}, nil} {
				n, stop := m.startOne(t, 1, flags...)
				awaitReady(t, n)
				putSomewhere(t, "other", n)
				if ix := n.store.Index(); len(ix.Members()) != 1 || n.IsLearner() || ix.Get("k", ix.Rev) == nil {
					t.Errorf("flags %v: the members are %v; want one voter that has the key", flags, n.group.Members())
				}
				stop()
			}
		})
	}
}

// A new member may survive with a part of the log that does not list it yet. That part may list a predecessor with the same peer URL.
func TestForceOnUnlistedMember(t *testing.T) {
	m := newMembers(t, 1)
	n, stop := m.startOne(t, 0)
	awaitReady(t, n)
	putSomewhere(t, "k", n)
	stop()
	const id = 77
	m.replaceIdentity(t, id)
	for _, flags := range [][]string{{"--force-new-cluster"}, nil} {
		n, stop := m.startOne(t, 0, flags...)
		awaitReady(t, n)
		if all := n.group.Members(); len(all) != 1 || all[0].ID != id || all[0].Name != m.names[0] || !slices.Equal(all[0].PeerURLs, m.peers) {
			t.Errorf("flags %v: the members are %v", flags, all)
		}
		stop()
	}
}

// replaceIdentity gives the first member a new Raft log with another member ID.
func (m members) replaceIdentity(t *testing.T, member uint64) {
	opts := must[config.Options](t)(m.options(0, config.ClusterStateNew))
	open := func() *raft.Log {
		return must[Datastore](t)(OpenDatastore(t.Context(), opts, slog.New(slog.DiscardHandler), false)).(*raft.Log)
	}
	l := open()
	id, _ := l.Identity()
	if err := errors.Join(l.Close(), os.RemoveAll(RaftDir(opts))); err != nil {
		t.Fatal(err)
	}
	id.Member, l = member, open()
	if err := errors.Join(l.Adopt(t.Context(), id, ""), l.Close()); err != nil {
		t.Fatal(err)
	}
}
