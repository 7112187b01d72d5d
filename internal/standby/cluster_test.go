package standby_test

import (
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// threeMembers are the servers of one cluster. The first has the shortest election timeout, so it wins the first election.
type threeMembers struct {
	t       *testing.T
	members nodetest.Members
	all     [3]*server
}

// start starts members with the same flags.
func (c *threeMembers) start(which []int, flags ...string) {
	for _, i := range which {
		timeout := "--election-timeout=5000"
		if i == 0 {
			timeout = "--election-timeout=500"
		}
		opts := nodetest.Must[config.Options](c.t)(c.members.Options(i, config.ClusterStateNew, append(flags, timeout)...))
		c.all[i] = &server{t: c.t, running: nodetest.Begin(c.t, opts)}
	}
}

func (c *threeMembers) connect() (leader, follower *server) {
	for _, s := range c.all {
		s.connect(s.running.Ready(c.t))
	}
	await.Until(c.t, "the first member to lead", func() bool {
		for _, s := range c.all[1:] { // a member that stops hands the lead on
			if s.Group.InCharge() {
				_, _ = pb.NewMaintenanceClient(s.conn).MoveLeader(s.ctx(), &pb.MoveLeaderRequest{TargetID: c.all[0].Store().MemberID()})
			}
		}
		return c.all[0].Group.InCharge()
	})
	return c.all[0], c.all[1]
}

func (c *threeMembers) stop() {
	for _, s := range c.all {
		s.stop()
	}
}

// withFlaglessLeader starts all members. Only the followers get --standby-of.
func (c *threeMembers) withFlaglessLeader(source *server) (leader, follower *server) {
	c.start([]int{0})
	c.start([]int{1, 2}, standbyOf(source))
	return c.connect()
}

func newThree(t *testing.T) *threeMembers {
	return &threeMembers{t: t, members: nodetest.NewMembers(t, 3)}
}

// standbyOfThree returns a source, and three members that follow it.
func standbyOfThree(t *testing.T) (*server, *threeMembers) {
	source, c := newServer(t).start(), newThree(t)
	source.put("a", "old")
	c.start([]int{0, 1, 2}, standbyOf(source))
	c.connect()
	for _, s := range c.all {
		s.awaitEqual(source)
	}
	return source, c
}

func TestLeaderWithoutTheFlag(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"it ends a watch from before the first record": func(t *testing.T) {
			source := newServer(t) // it is down
			leader, _ := newThree(t).withFlaglessLeader(source)
			watch := leader.watchStream("k")
			source.start().put("k", "v")
			if resp, err := watch.Recv(); status.Code(err) != codes.Unavailable {
				t.Errorf("the watch gets %v and %v, although a copy skips events", resp, err)
			}
		},
		"it ends that watch also if it sees only the owner's record": func(t *testing.T) {
			s := newServer(t).start()
			watch := s.watchStream("k")
			s.do(&mvcc.Mirror{Next: &mvcc.Standby{Phase: mvcc.Owner}})
			if resp, err := watch.Recv(); status.Code(err) != codes.Unavailable {
				t.Errorf("the watch gets %v and %v, although a copy skips events", resp, err)
			}
			s.stop()
			watch = s.start().watchStream("k")
			s.put("k", "v")
			if resp, err := watch.Recv(); len(resp.GetEvents()) != 1 {
				t.Errorf("after a restart, a watch of the owner gets %v and %v", resp, err)
			}
		},
		"it does not serve the empty store": func(t *testing.T) {
			source := newServer(t).start()
			leader, follower := newThree(t).withFlaglessLeader(source)
			leader.awaitCondition(condition.SourceUnusable, "no --standby-of")
			if _, err := leader.tryPut("k", "v", 0); err == nil {
				t.Error("the leader takes a write")
			}
			if follower.put("k", "v"); source.stored(false) != "k=v" {
				t.Errorf("the source has %q", source.stored(false))
			}
		},
		"the others stop if it has taken a write": func(t *testing.T) {
			leader, follower := newThree(t).withFlaglessLeader(newServer(t)) // the source is down
			leader.put("k", "v")
			time.Sleep(time.Minute)
			if err := follower.running.Stop(); err == nil || !strings.Contains(err.Error(), "needs an empty store") {
				t.Errorf("a follower ends with %v", err)
			}
		},
		"the others undo an attempt": func(t *testing.T) {
			source, c := standbyOfThree(t)
			c.stop()
			leader, follower := c.withFlaglessLeader(source)
			source.setFence(pb.AlarmRequest_ACTIVATE, leader.beginAttempt().Fence())
			time.Sleep(time.Second)
			if record := leader.record(); record.Phase != mvcc.Cutting {
				t.Fatalf("within its pause the attempt has become %+v", record)
			}
			follower.put("held", "until the fence is lifted")
		},
		"the others fence a lost source only once": func(t *testing.T) {
			source, c := standbyOfThree(t)
			source.stop()
			c.all[0].acceptLoss()
			c.stop()
			leader, _ := c.withFlaglessLeader(source)
			source.start()
			await.Until(t, "the fence", func() bool { return source.Data.Index().Fenced() && !leader.record().Unfenced })
		},
	})
}

// Another standby has taken over. This one must not return to the source while it cannot tell whose fence that is.
func TestRefusalOutlastsALostQuorum(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		source, c := standbyOfThree(t)
		owner := newServer(t).start(standbyOf(source))
		owner.awaitEqual(source)
		owner.cutover()
		owner.put("a", "new")
		left := c.all[0]
		left.awaitCondition(condition.SourceUnusable, "another store may own its data")
		c.all[1].stop()
		c.all[2].stop()
		time.Sleep(20 * time.Second)
		left.awaitCondition(condition.SourceUnusable, "cannot read its own state")
		c.start([]int{1, 2}, standbyOf(source))
		for range 3 {
			if resp, err := left.Range(left.ctx(), &pb.RangeRequest{Key: []byte("a")}); err == nil {
				t.Fatalf("the standby serves %v", resp.Kvs)
			}
		}
		left.awaitCondition(condition.SourceUnusable, "another store may own its data")
	})
}
