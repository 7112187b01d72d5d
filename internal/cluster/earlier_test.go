package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// grownCluster has three members and the key "k". As under kubeadm, each member's flags name only those that came before it.
type grownCluster struct {
	nt.Members
	flags    []string
	running  [3]*nt.Starting
	revision int64
}

func newGrownCluster(t *testing.T, flags ...string) *grownCluster {
	c := &grownCluster{Members: nt.NewMembers(t, 3), flags: flags}
	c.begin(t, 0).Ready(t)
	client := nt.ClientAs(t, "", c.Clients[0])
	for i := 1; i < 3; i++ {
		await.Success(t, "member add", func(ctx context.Context) error {
			_, err := client.MemberAdd(ctx, c.Peers[i:i+1])
			return err
		})
		c.begin(t, i).Ready(t)
	}
	c.revision = etcdtest.Create(t, client, "k", "v")
	time.Sleep(5 * time.Second) // of simulated time: the followers apply all entries
	return c
}

func (c *grownCluster) begin(t *testing.T, i int) *nt.Starting {
	state := config.ClusterStateExisting
	if i == 0 {
		state = config.ClusterStateNew
	}
	c.running[i] = nt.Begin(t, nt.Must[config.Options](t)(c.First(i+1).Options(i, state, c.flags...)))
	return c.running[i]
}

// loseFirst stops the first member and some others, and deletes the data of the first.
func (c *grownCluster) loseFirst(t *testing.T, alsoStop ...int) {
	for _, i := range append(alsoStop, 0) {
		assert.OK(t, c.running[i].Stop())
	}
	assert.OK(t, os.RemoveAll(c.Dir[0]))
}

func TestFirstMemberWithoutDataFoundsNothing(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		const reason = "a member of an earlier store has called this server"
		c := newGrownCluster(t)
		id := c.running[0].Ready(t).Store().MemberID()
		c.loseFirst(t)
		time.Sleep(time.Minute) // the others now dial at their longest interval
		c.begin(t, 0).Waits(t, reason)

		// The calls end with the removal. The server must not take that for a first start, not even after a restart.
		client := nt.ClientAs(t, "", c.Clients[1])
		_, err := client.MemberRemove(t.Context(), id)
		assert.OK(t, err)
		time.Sleep(time.Minute)
		c.running[0].Waits(t, reason)
		_ = c.running[0].Stop()
		c.begin(t, 0).Waits(t, reason)
		_ = c.running[0].Stop()

		_, err = client.MemberAdd(t.Context(), c.Peers[:1])
		assert.OK(t, err)
		nt.Begin(t, nt.Must[config.Options](t)(c.Options(0, config.ClusterStateExisting))).Ready(t)
		assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", c.Clients[0]), "k"), "v")
		assert.Equal(t, nt.Must[bool](t)(datadir.Exists(datadir.Called.In(c.Dir[0]))), false)
	})
}

func TestFounderStopsWhenEarlierMemberCalls(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		c := newGrownCluster(t)
		c.loseFirst(t, 1, 2)
		c.begin(t, 0).Ready(t) // nothing shows the earlier store
		assert.OK(t, c.running[0].Stop())
		c.begin(t, 0).Ready(t)

		c.begin(t, 1)
		time.Sleep(5 * time.Second)
		if err := c.running[0].Stop(); !errors.As(err, new(*start.Transition)) {
			t.Fatalf("the founder has ended with %v", err)
		}
		_ = c.running[1].Stop()
		c.begin(t, 0).Waits(t, "this server has begun an empty store")
		_ = c.running[0].Stop()

		assert.OK(t, os.Remove(datadir.Called.In(c.Dir[0])))
		c.begin(t, 0).Ready(t)
	})
}

// Two of three founders lose their data while the third is down. Either history may be the longer one when the third returns.
func TestFoundersStopWhenEarlierMemberCalls(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		before, after int
		first         int // 1 if the earlier store has never seen the first founder, which is then a stranger to it too
	}{{1, 1, 0}, {50, 1, 0}, {1, 50, 0}, {20, 1, 1}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			t.Parallel()
			bubble.Test(t, func(t *testing.T) {
				m := nt.NewMembers(t, 3)
				begin := func(i int) *nt.Starting {
					return nt.Begin(t, nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew)))
				}
				serve := func(prefix string, writes int, running ...*nt.Starting) []*nt.Starting {
					for _, s := range running {
						s.Ready(t)
					}
					client := nt.ClientAs(t, "", m.Clients[1])
					for i := range writes {
						etcdtest.Create(t, client, fmt.Sprint(prefix, i), "v")
					}
					time.Sleep(5 * time.Second)
					return running
				}
				var old []*nt.Starting
				for i := c.first; i < 3; i++ {
					old = append(old, begin(i))
				}
				for _, s := range serve("old", c.before, old...) {
					assert.OK(t, s.Stop())
				}
				assert.OK(t, errors.Join(os.RemoveAll(m.Dir[0]), os.RemoveAll(m.Dir[1])))
				founders := serve("new", c.after, begin(0), begin(1)) // nothing shows the earlier store

				earlier := begin(2)
				time.Sleep(time.Minute)
				for i, s := range founders {
					switch err := s.Stop(); {
					case errors.As(err, new(*start.Transition)):
						begin(i).Waits(t, "this server has begun an empty store")
					case !errors.Is(err, drivers.ErrDiverged): // the earlier member may win an election first
						t.Fatalf("founder %d has ended with %v", i, err)
					}
				}
				_ = earlier.Stop()

				// The earlier member has kept its data whole.
				nt.Begin(t, nt.Must[config.Options](t)(m.Options(2, config.ClusterStateNew, "--force-new-cluster"))).Ready(t)
				keys, err := nt.ClientAs(t, "", m.Clients[2]).Get(t.Context(), "", clientv3.WithPrefix())
				assert.OK(t, err)
				assert.Equal(t, len(keys.Kvs), c.before)
				assert.Equal(t, string(keys.Kvs[0].Key), "old0")
			})
		})
	}
}

// The founders go back to copies of their disks, while a learner that they added afterward still runs. That learner is no earlier member.
func TestLaterMemberDoesNotStopFounders(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m, copies := nt.NewMembers(t, 2), t.TempDir()
		begin := func() *nt.Starting {
			s := nt.Begin(t, nt.Must[config.Options](t)(m.First(1).Options(0, config.ClusterStateNew)))
			s.Ready(t)
			return s
		}
		s, client := begin(), nt.ClientAs(t, "", m.Clients[0])
		gone := nt.Must[*clientv3.MemberAddResponse](t)(client.MemberAddAsLearner(t.Context(), []string{"http://127.0.0.1:1"}))
		nt.Must[*clientv3.MemberRemoveResponse](t)(client.MemberRemove(t.Context(), gone.Member.ID)) // the copy has had members
		assert.OK(t, errors.Join(s.Stop(), os.CopyFS(copies, os.DirFS(m.Dir[0]))))

		s = begin()
		await.Success(t, "member add", func(ctx context.Context) error {
			_, err := client.MemberAddAsLearner(ctx, m.Peers[1:])
			return err
		})
		nt.Begin(t, nt.Must[config.Options](t)(m.Options(1, config.ClusterStateExisting))).Ready(t)
		time.Sleep(5 * time.Second)
		assert.OK(t, errors.Join(s.Stop(), os.RemoveAll(m.Dir[0]), os.CopyFS(m.Dir[0], os.DirFS(copies))))

		s = begin()
		time.Sleep(time.Minute)
		assert.OK(t, s.Stop())
	})
}

// A founder that was down has missed the first start of another. It only lags, and needs that member for its quorum.
func TestLateFounderIsNoEarlierMember(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := nt.NewMembers(t, 3)
		begin := func(i int) *nt.Starting {
			return nt.Begin(t, nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew)))
		}
		first, second := begin(0), begin(1)
		first.Ready(t)
		second.Ready(t)
		assert.OK(t, second.Stop())
		begin(2).Ready(t)
		assert.OK(t, first.Stop())

		begin(1).Ready(t)
		time.Sleep(time.Minute)
		etcdtest.Create(t, nt.ClientAs(t, "", m.Clients[1]), "k", "v")
	})
}

// A cluster that has lost a member keeps calling its address. That must not stop another store there.
func TestStrayPeerDoesNotStopFounder(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		c := newGrownCluster(t)
		c.loseFirst(t, 1, 2)
		nt.Begin(t, nt.Must[config.Options](t)(c.First(1).Options(0, config.ClusterStateNew, "--initial-cluster-token=other"))).Ready(t)
		c.begin(t, 1)
		time.Sleep(time.Minute)
		etcdtest.Create(t, nt.ClientAs(t, "", c.Clients[0]), "k", "v")
	})
}

func TestFirstMemberDoesNotRestoreAlone(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		c := newGrownCluster(t, "--backup-to="+place, "--backup-continuous=1s", "--restore-if-empty")
		nt.AwaitBackup(t, place, c.revision)
		c.loseFirst(t, 1, 2)
		c.begin(t, 0).Waits(t, "the backup is of a cluster with n")
	})
}

// The original uploads nothing. Either sign of life is enough: its marks, or its answers.
func TestIdleOriginalHoldsRestore(t *testing.T) {
	t.Parallel()
	for reason, flags := range map[string]string{
		"has just been written to": "--advertise-client-urls=http://127.0.0.1:1",
		"still respond (n0 at":     "--backup-continuous=1h",
	} {
		t.Run(reason, func(t *testing.T) {
			t.Parallel()
			bubble.Test(t, func(t *testing.T) {
				place := t.TempDir()
				begin := func(m nt.Members, flags ...string) *nt.Starting {
					flags = append([]string{"--backup-to=" + place, "--backup-continuous=5s", "--restore-if-empty"}, flags...)
					return nt.Begin(t, nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew, flags...)))
				}
				original := begin(nt.NewMembers(t, 1), flags)
				etcdtest.Create(t, nt.ClientAs(t, "", original.Ready(t).Address()), "k", "v")
				time.Sleep(time.Minute)

				second := begin(nt.NewMembers(t, 1))
				time.Sleep(10 * time.Minute)
				second.Waits(t, reason)

				assert.OK(t, original.Stop())
				time.Sleep(4 * time.Minute)
				assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", second.Ready(t).Address()), "k"), "v")
			})
		})
	}
}

// Each kind of backup holds a server that would begin empty beside it. Another destination lets it begin.
func TestBackupHoldsEmptyServer(t *testing.T) {
	t.Parallel()
	for kind, reason := range map[string]string{
		"--backup-continuous=5s":      "the backup of an earlier store",
		"--backup-schedule=@every 1m": "only scheduled snapshots",
	} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			bubble.Test(t, func(t *testing.T) {
				m, place := nt.NewMembers(t, 1), t.TempDir()
				begin := func(place string) *nt.Starting {
					return nt.Begin(t, nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew, kind, fmt.Sprint("--backup-to=", place))))
				}
				s := begin(place)
				etcdtest.Create(t, nt.ClientAs(t, "", s.Ready(t).Address()), "k", "v")
				time.Sleep(2 * time.Minute)
				assert.OK(t, errors.Join(s.Stop(), os.RemoveAll(m.Dir[0])))

				for place, reason := range map[string]string{place: reason, place + "/unmounted/backup": "cannot be read"} {
					s = begin(place)
					time.Sleep(time.Minute)
					s.Waits(t, reason)
					if reason != "cannot be read" { // such a destination may hold a backup
						s.Waits(t, "If you want an empty store")
					}
					_ = s.Stop()
				}
				assert.Equal(t, begin(t.TempDir()).Ready(t).Data.Index().Keys(), 0)
			})
		})
	}
}
