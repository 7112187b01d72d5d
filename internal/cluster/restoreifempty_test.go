package cluster_test

import (
	"context"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// backedCluster is a cluster of three members with --restore-if-empty, authentication and the key "k".
type backedCluster struct {
	nt.Members
	place    string
	running  [3]*nt.Starting
	revision int64
}

func newBackedCluster(t *testing.T) *backedCluster {
	c := &backedCluster{Members: nt.NewMembers(t, 3), place: t.TempDir()}
	for i := range c.running {
		c.begin(t, i)
	}
	for _, s := range c.running {
		n := s.Ready(t)
		await.Until(t, "the client URLs of all three members", func() bool {
			members := n.Data.Index().Members()
			return len(members) == 3 && len(members[0].ClientURLs)*len(members[1].ClientURLs)*len(members[2].ClientURLs) > 0
		})
	}
	nt.Users(t, c.Clients[0])
	c.revision = etcdtest.Create(t, nt.ClientAs(t, "root", c.Clients[0]), "k", "v")
	nt.AwaitBackup(t, c.place, c.revision)
	return c
}

func (c *backedCluster) begin(t *testing.T, i int, more ...string) *nt.Starting {
	t.Helper()
	o, err := c.Options(i, config.ClusterStateNew, slices.Concat(nt.RestoreIfEmptyFlags(c.place), more)...)
	assert.OK(t, err)
	c.running[i] = nt.Begin(t, o)
	return c.running[i]
}

// lose stops members, and deletes their data.
func (c *backedCluster) lose(t *testing.T, members ...int) {
	t.Helper()
	for _, i := range members {
		assert.OK(t, c.running[i].Stop())
		assert.OK(t, os.RemoveAll(c.Dir[i]))
	}
}

// restored waits until members serve the restored store.
func (c *backedCluster) restored(t *testing.T, members ...int) {
	t.Helper()
	for _, i := range members {
		n := c.running[i].Ready(t)
		await.Success(t, "a linearizable read", func(ctx context.Context) error {
			_, err := n.Data.Linearizable(ctx)
			return err
		})
		assert.Equal(t, n.Data.Index().Identity().Restored, c.revision+lineage.RestoreDistance)
		assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "root", c.Clients[i]), "k"), "v")
	}
}

// The members restore one backup twice, each at a time of its own. They get one log, and then take the floor from the clock.
func TestClusterComesBackAboveItsLastRestore(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)))
		c := newBackedCluster(t)
		c.lose(t, 0, 1, 2)
		old, seen := c.place, c.revision
		for range 2 {
			c.place = t.TempDir()
			assert.OK(t, os.CopyFS(c.place, os.DirFS(old)))
			for i := range c.running {
				c.begin(t, i)
				time.Sleep(time.Second)
			}
			c.restored(t, 0, 1, 2)
			client := nt.ClientAs(t, "root", c.Clients[0])
			var next int64
			await.Success(t, "a write", func(ctx context.Context) error { // the term follows the raise
				resp, err := client.Put(ctx, "later", "v")
				if err == nil {
					next = resp.Header.Revision
				}
				return err
			})
			if next <= seen || next > lineage.RevisionFloor(time.Now()) {
				t.Errorf("a write gets revision %d after %d, want one raise to the floor", next, seen)
			}
			seen = next
			c.lose(t, 0, 1, 2)
		}
	})
}

// All members lose their disks, twice. The first time, one of them comes after the others have begun a new timeline.
func TestClusterComesBack(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		c := newBackedCluster(t)
		c.lose(t, 0, 1, 2)
		c.begin(t, 2).Waits(t, "the cluster may still run")
		c.begin(t, 1, "--initial-cluster-state=existing")
		c.restored(t, 1, 2)
		next := etcdtest.Create(t, nt.ClientAs(t, "root", c.Clients[1]), "later", "v")
		nt.AwaitBackup(t, c.place, next)
		late := c.begin(t, 0)
		c.restored(t, 0)
		assert.OK(t, late.Log.Has("gets its data from the leader"))

		c.revision = next
		c.lose(t, 0, 1, 2)
		for i := range c.running {
			c.begin(t, i)
		}
		c.restored(t, 0, 1, 2)
		assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "root", c.Clients[2]), "later"), "v")
	})
}

func TestMemberOfRunningClusterDoesNotRestore(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		c := newBackedCluster(t)
		c.lose(t, 0)
		// kubeadm's first member names only itself.
		c.begin(t, 0, "--initial-cluster=n0="+c.Peers[0]).Waits(t, "a member of an earlier store has called this server")
		_ = c.running[0].Stop()
		c.begin(t, 0).Waits(t, "still runs with its data")

		// A survivor holds back a majority without data.
		c.lose(t, 1)
		c.begin(t, 1).Waits(t, "the member n2 still runs with its data")
		c.lose(t, 2)
		c.restored(t, 0, 1)
	})
}

func TestMembersWithOtherFlagsDoNotComeBack(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		c := newBackedCluster(t)
		c.lose(t, 0, 1, 2)
		c.begin(t, 0).Waits(t, "the cluster may still run")
		c.begin(t, 1, "--initial-cluster-token=other").Waits(t, "it has another --initial-cluster or")
		_ = c.running[1].Stop()
		c.begin(t, 1, "--backup-to="+t.TempDir()).Waits(t, "sees no backup, but n0 can see one")
	})
}
