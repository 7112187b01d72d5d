package server

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects a cluster to its Node. The methods are documented on the group interface.
var _ group = (*cluster)(nil)

func (c *cluster) wireLessor(o *lessor.Options) {
	o.Stalled = c.log.Halted
	o.Leadership = func() (uint64, bool) {
		_, term, leading, _ := c.log.Leader()
		return term, leading
	}
}

func (c *cluster) wireStore(o *sqllog.Options) {
	o.Members, o.Alarms = c.membersChanged, c.alarmsChanged
	o.Term = func() uint64 {
		if _, term, leading, _ := c.log.Leader(); leading {
			return term
		}
		return 0
	}
}

func (c *cluster) wireAPI(api *etcdv3.Options) {
	o := &c.node.opts
	api.Members, api.LeaderFinder, api.Timeout = c, leaderFinder{c}, o.RequestTimeout()
	api.StrictReconfigCheck, api.MaxLearners = o.StrictReconfigCheck, o.MaxLearners
	api.Learner, api.LeaderLost = c.isLearner, c.leaderLost
	api.Cluster.Leader, api.Cluster.Raft = c.leaderID, c.indexes
	api.Corrupted = func() <-chan struct{} { return *c.corrupted.Load() }
}

func (c *cluster) wireMetrics(s *metrics.Sources) {
	s.IsLeader = c.inCharge
	s.Connected = func(id uint64) bool { return !c.ActiveSince(id).IsZero() }
	s.Journaled = func() uint64 { return 0 }
	s.Consensus = func() metrics.Consensus {
		n, _ := c.log.Counts()
		return metrics.Consensus{
			Committed: n.Committed, Applied: n.Applied, LeaderChanges: n.LeaderChanges,
			LateHeartbeats: n.LateHeartbeats, SlowReads: n.SlowReads, Installing: n.Installing,
		}
	}
}

// identify implements group. It also calls assumeLeadership if this is a single server that is already the leader.
// A single server that cannot write to its disk does not become the leader, and serves only reads.
func (c *cluster) identify(ctx context.Context) (_ *mvcc.Member, err error) {
	if _, term, leading, _ := c.log.Leader(); leading && c.log.Alone() {
		err = c.assumeLeadership(ctx, term)
	}
	id := c.self()
	return &mvcc.Member{ClusterID: id.Cluster, Member: &pb.Member{ID: id.Member}}, err
}

func (c *cluster) launch(ctx context.Context, api etcdv3.Options, spawn func(func(context.Context) error)) {
	spawn(func(ctx context.Context) error { return c.serve(ctx, api) })
	spawn(c.run)
	spawn(c.pollMembers)
	spawn(c.detectNoLeader)
	spawn(c.abandonOldLeaders)
	spawn(c.compareMembers)
	c.awaitForceDone(ctx)
}

func (c *cluster) announce(ctx context.Context, ready func()) error {
	if err := c.publish(ctx); err != nil || ctx.Err() != nil {
		return err
	}
	ready()
	return nil
}

// awaitStop waits until the server is asked to stop. It then transfers the leadership while the server still accepts client requests.
// So requests that arrive during the shutdown reach the next leader.
func (c *cluster) awaitStop(ctx context.Context, stop <-chan struct{}) error {
	select {
	case <-stop:
		ctx, cancel := context.WithTimeout(ctx, stopTime)
		defer cancel()
		c.resign(ctx)
	case <-c.gone:
	case <-ctx.Done():
	}
	return c.ended()
}

func (c *cluster) close() (err error) {
	for _, l := range c.listeners {
		err = errors.Join(err, l.Close())
	}
	defer c.disconnect()
	return errors.Join(err, c.log.Close())
}

// leaderID returns the member that Status names as the leader, or 0.
func (c *cluster) leaderID() uint64 {
	leader, leading, _ := c.leader()
	if leading {
		return c.self().Member
	}
	return leader
}

func (c *cluster) inCharge() bool {
	_, leading, _ := c.leader()
	return leading
}

func (c *cluster) isLearner() bool {
	m := c.node.store.Index().MemberByID(c.self().Member)
	return m != nil && m.IsLearner
}

func (c *cluster) term() uint64 {
	_, term, _, _ := c.log.Leader()
	return term
}

func (c *cluster) hasLeader() bool    { return c.leaderID() != 0 }
func (c *cluster) diskFailure() error { return c.log.Failure() }
