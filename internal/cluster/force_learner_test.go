package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// highID is above the ID of the voter. Raft reserves the two highest IDs.
const highID = math.MaxUint64 - 2

// stoppedLearner returns a stopped cluster of a voter and a learner with the given ID. Both have the key "k".
func stoppedLearner(t *testing.T, id uint64) members {
	m := newMembers(t, 2)
	voter, stopVoter := members{m.First(1)}.StartOne(t, 0)
	nt.AwaitReady(t, voter)
	putSomewhere(t, "k", voter)
	add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: m.Peers[1:], IsLearner: true}, MaxLearners: 1}
	if _, err := clusterOf(voter).Change(t.Context(), add); err != nil {
		t.Fatal(err)
	}
	learner, err := m.Open(t, 1, config.ClusterStateExisting)
	if err != nil {
		t.Fatal(err)
	}
	stopLearner := nt.Run(t, learner)
	nt.AwaitReady(t, learner)
	stopLearner()
	stopVoter()
	return m
}

func TestForceOnLearner(t *testing.T) {
	for _, id := range []uint64{1, highID} {
		bubble.Run(t, fmt.Sprintf("%x", id), func(t *testing.T) {
			m := stoppedLearner(t, id)
			for _, flags := range [][]string{{"--force-new-cluster"}, nil} {
				n, stop := m.StartOne(t, 1, flags...)
				nt.AwaitReady(t, n)
				putSomewhere(t, "other", n)
				if ix := n.Data.Index(); len(ix.Members()) != 1 || n.Store().IsLearner() || ix.Get("k", ix.Rev) == nil {
					t.Errorf("flags %v: the members are %v; want one voter that has the key", flags, n.Group.Members())
				}
				stop()
			}
		})
	}
}

// A new member may survive with a part of the log that does not list it yet. That part may list a predecessor with the same peer URL.
func TestForceOnUnlistedMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 1)
		n, stop := m.StartOne(t, 0)
		nt.AwaitReady(t, n)
		putSomewhere(t, "k", n)
		stop()
		const id = 77
		m.replaceIdentity(t, id)
		for _, flags := range [][]string{{"--force-new-cluster"}, nil} {
			n, stop := m.StartOne(t, 0, flags...)
			nt.AwaitReady(t, n)
			if all := n.Group.Members(); len(all) != 1 || all[0].ID != id || all[0].Name != m.Names[0] ||
				!slices.Equal(all[0].PeerURLs, m.Peers) {
				t.Errorf("flags %v: the members are %v", flags, all)
			}
			stop()
		}
	})
}

// replaceIdentity gives the first member a new Raft log with another member ID.
func (m members) replaceIdentity(t *testing.T, member uint64) {
	opts := nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew))
	open := func() *raft.Log {
		return nt.Must[datastore.Log](t)(datastore.Open(t.Context(), opts, slog.New(slog.DiscardHandler), false)).(*raft.Log)
	}
	l := open()
	id, _ := l.Identity()
	if err := errors.Join(l.Close(), os.RemoveAll(datastore.Dirs(&opts).RaftDir())); err != nil {
		t.Fatal(err)
	}
	id.Member, l = member, open()
	if err := errors.Join(l.Adopt(t.Context(), id, ""), l.Close()); err != nil {
		t.Fatal(err)
	}
}

// After a bump no revision of the old cluster is used again. Old watches fail, and new ones work.
func TestForceWithBump(t *testing.T) {
	const bump = "--force-new-cluster-bump-revision=1000"
	m := stoppedLearner(t, highID)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	rev := int64(2)
	for _, c := range []struct {
		flags []string
		by    int64
	}{
		{[]string{"--force-new-cluster", bump}, 1000},
		{[]string{bump}, 0},
		{[]string{"--force-new-cluster", bump, "--history-retention=1h"}, 1000},
	} {
		n, stop := m.StartOne(t, 1, c.flags...)
		nt.AwaitReady(t, n)
		client := nt.ClientAs(t, "", m.Clients[1])
		rev += c.by
		if got := nt.Must[*clientv3.GetResponse](t)(client.Get(ctx, "k")); got.Header.Revision != rev || got.Count != 1 {
			t.Fatalf("flags %v: got %v, want the key and revision %d", c.flags, got, rev)
		}
		if old := <-client.Watch(ctx, "k", clientv3.WithRev(5)); !errors.Is(old.Err(), rpctypes.ErrCompacted) {
			t.Errorf("a watch from a revision of the old cluster: got %v, want ErrCompacted", old.Err())
		}
		events := client.Watch(ctx, "k", clientv3.WithCreatedNotify())
		if created := <-events; created.Header.GetRevision() != rev {
			t.Errorf("a watch begins at revision %d, want %d", created.Header.GetRevision(), rev)
		}
		nt.Must[*clientv3.PutResponse](t)(client.Put(ctx, "k", "v"))
		rev++
		if got := <-events; len(got.Events) != 1 || got.Events[0].Kv.ModRevision != rev {
			t.Errorf("got events %v, want one at revision %d", got.Events, rev)
		}
		_ = client.Close()
		stop()
	}
}
