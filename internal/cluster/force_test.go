package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// putSomewhere puts a key through any node that accepts it.
func putSomewhere(t *testing.T, key string, nodes ...*nt.Node) {
	t.Helper()
	await.Until(t, "a member to take the put of "+key, func() bool {
		return slices.ContainsFunc(nodes, func(n *nt.Node) bool {
			_, err := n.Data.Do(t.Context(), &pb.PutRequest{Key: []byte(key)}, 1)
			return err == nil
		})
	})
}

// While another member runs, --force-new-cluster must fail and change nothing. This also holds if either member has lost its Raft log.
func TestForceRefused(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		stops[2]()
		refused := func(who ...int) {
			t.Helper()
			n, err := m.Open(t, 2, config.ClusterStateNew, "--force-new-cluster")
			if !errors.Is(err, cluster.ErrOthersRunning) {
				t.Errorf("with others running: %v", err)
			}
			if err == nil {
				_ = n.Close()
				return
			}
			for _, i := range who {
				id := clusterOf(nodes[i]).Self()
				if want := fmt.Sprintf("%x (%s) at %s", id.Member, m.Names[i], m.Peers[i]); !strings.Contains(err.Error(), want) {
					t.Errorf("%v: it does not name %s", err, want)
				}
			}
		}
		refused(0, 1)
		n, stop := m.StartOne(t, 2)
		putSomewhere(t, "k", append(nodes[:2], n)...)
		await.Until(t, "the third member to apply the put", func() bool {
			kv, err := n.Data.Linearizable(t.Context())
			return err == nil && kv.Rev == 2 && len(n.Group.Members()) == 3
		})
		stop()
		stops[0]()
		refused(1)

		// The flag is also refused if the running member has no quorum and no data. Member 1 starts empty, as if the cluster were new.
		stops[1]()
		if err := os.RemoveAll(m.Dir[1]); err != nil {
			t.Fatal(err)
		}
		_, stop = m.StartOne(t, 1)
		await.Until(t, "the forced start to notice the running members", func() bool {
			n, err := m.Open(t, 2, config.ClusterStateNew, "--force-new-cluster")
			if err == nil {
				_ = n.Close()
				t.Fatal("a new cluster was forced while an empty founder was running")
			}
			return errors.Is(err, cluster.ErrOthersRunning)
		})
		if err := os.RemoveAll(filepath.Join(m.Dir[2], "member", "raft")); err != nil {
			t.Fatal(err)
		}
		refused()
		stop()
		n, _ = m.StartOne(t, 2, "--force-new-cluster")
		<-clusterOf(n).ForceDone()
		if len(n.Group.Members()) != 1 {
			t.Errorf("the members are %v", n.Group.Members())
		}
	})
}

func TestForceIgnoresOtherClusters(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		_, stops := m.Start(t)
		stops[0]()
		stops[1]()
		strangers := newMembers(t, 2)
		strangers.Peers[0] = m.Peers[1]
		nodes, _ := strangers.Start(t)
		n, _ := m.StartOne(t, 0, "--force-new-cluster")
		<-clusterOf(n).ForceDone()
		if len(n.Group.Members()) != 1 || len(nodes[0].Group.Members()) != 2 {
			t.Errorf("the members are %v, those of the other cluster %v", n.Group.Members(), nodes[0].Group.Members())
		}
	})
}

// Using --force-new-cluster on one member must not stop the rest of the old cluster. The forced member tells the others that they were
// removed. The others ignore that report, because they have their own leader. Without --peers neither side can know that it is the
// stray one. Both serve, and both report the rival.
func TestForceDoesNotStopOldCluster(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		_, stops := m.Start(t)
		for _, stop := range stops {
			stop()
		}
		forced, err := m.Open(t, 2, config.ClusterStateNew, "--force-new-cluster")
		if err != nil {
			t.Fatal(err)
		}
		a, _ := m.StartOne(t, 0)
		b, _ := m.StartOne(t, 1)
		putSomewhere(t, "k", a, b)
		stop := nt.Run(t, forced)
		<-clusterOf(forced).ForceDone()
		id := clusterOf(forced).Self()
		for _, n := range []*nt.Node{a, b} {
			c := clusterOf(n)
			await.Until(t, "the old member to hear the report of its removal", func() bool {
				return c.ReportHeard(id.Member) || c.Ended() != nil
			})
		}
		for _, n := range []*nt.Node{a, b} {
			if err := clusterOf(n).Ended(); err != nil || len(n.Group.Members()) != 3 {
				t.Fatalf("stop reason %v, members %v; want a running server with 3 members", err, n.Group.Members())
			}
		}
		putSomewhere(t, "k", a, b)
		if !forced.Group.InCharge() || len(forced.Group.Members()) != 1 {
			t.Errorf("forced member: got members %v, want it to lead alone", forced.Group.Members())
		}
		for _, n := range []*nt.Node{a, b, forced} {
			await.Until(t, "the condition", func() bool { return n.Conditions().Holds(condition.RivalCluster) })
		}
		stop()
		for _, n := range []*nt.Node{a, b} {
			await.Until(t, "the end of the condition", func() bool { return !n.Conditions().Holds(condition.RivalCluster) })
		}
	})
}

// A member that was removed while it was down restarts without a leader. So it must accept a report of its removal from any member.
func TestRemovedWhileAway(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		gone := clusterOf(nodes[2]).Self()
		stops[2]()
		await.Until(t, "the removal to be committed", func() bool {
			return slices.ContainsFunc(nodes[:2], func(n *nt.Node) bool {
				_, err := clusterOf(n).Change(t.Context(), &mvcc.RemoveMember{ID: gone.Member})
				return err == nil || errors.Is(err, mvcc.ErrMemberRemoved)
			})
		})
		n, _ := m.StartOne(t, 2)
		await.Until(t, "the removed member to stop", func() bool { return errors.Is(clusterOf(n).Ended(), cluster.ErrRemoved) })
	})
}

// lateLeader is a member that does not lead yet when the store calls Identify. It does a leader's first tasks in the background.
type lateLeader struct{ *cluster.Cluster }

func (l lateLeader) Identify(context.Context) (*mvcc.Member, error) {
	return &mvcc.Member{ClusterID: l.Self().Cluster, Member: &pb.Member{ID: l.Self().Member}}, nil
}

// The operator may give up an unfinished forced start, and force another member. So its changes must stay out of the backup.
func TestUnfinishedForceLeavesBackupAlone(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		files := func() (names []string) {
			err := filepath.WalkDir(place, func(path string, entry fs.DirEntry, err error) error {
				if err == nil && !entry.IsDir() {
					names = append(names, path)
				}
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			return names
		}
		flags := []string{"--backup-continuous=1s", "--backup-to=" + place}
		m := newMembers(t, 2)
		nodes, stops := m.Start(t, flags...)
		putSomewhere(t, "k", nodes...)
		end := max(nodes[0].Data.Index().End.Position, nodes[1].Data.Index().End.Position)
		await.Until(t, "the backup of the key", func() bool {
			return slices.ContainsFunc(nodes, func(n *nt.Node) bool {
				covered, _ := n.Backups().Covers(end)
				return covered
			})
		})
		stops[0]()
		stops[1]()
		before := files()

		n, err := m.Open(t, 0, config.ClusterStateNew, append(flags, "--force-new-cluster")...)
		if err != nil {
			t.Fatal(err)
		}
		// The forced start removes this note in one of its last steps, and cannot remove a directory that has content.
		if err := os.MkdirAll(filepath.Join(datadir.Recovering.In(m.Dir[0]), "content"), 0o700); err != nil {
			t.Fatal(err)
		}
		n.Store().Group = lateLeader{clusterOf(n)}
		stop := nt.Run(t, n)
		await.Until(t, "the removal of the other member", func() bool { return len(n.Data.Index().Members()) == 1 })
		stop()
		if after := files(); !slices.Equal(after, before) {
			t.Errorf("the backup has the files %v, want %v", after, before)
		}
	})
}
