package cluster

import (
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Corrupt reports whether a CORRUPT alarm applies to this server. Normally an alarm applies only if it names this member or all members.
// If the cluster has no other voter, every CORRUPT alarm applies.
func (r *replica) Corrupt(ix *mvcc.Index) bool {
	if self := r.Self().Member; othersVote(ix, self) {
		return ix.Corrupt(self)
	}
	return ix.Alarmed(int32(pb.AlarmType_CORRUPT))
}

// othersVote reports whether the cluster has a voter other than id. Such a voter can serve clients while member id is corrupt.
func othersVote(ix *mvcc.Index, id uint64) bool {
	return slices.ContainsFunc(ix.Members(), func(m *mvcc.Member) bool { return m.ID != id && !m.IsLearner })
}

// alarmsChanged updates c.corrupted and wakes the loop in Cluster.run.
func (c *Cluster) alarmsChanged(ix *mvcc.Index) {
	c.alarmMu.Lock()
	defer c.alarmMu.Unlock()
	if c.connections() == nil {
		return
	}
	now := *c.corrupted.Load()
	stopped := wait.Closed(now)
	self := fmt.Sprintf("%x", c.Self().Member)
	switch stop := ix.Corrupt(c.Self().Member) && othersVote(ix, c.Self().Member); {
	case stop && !stopped:
		c.logger.Error("a CORRUPT alarm is raised for this member. It serves no keys until the alarm is disarmed. If its data differs from that of the other members, "+
			"replace it: remove it from the cluster, empty its data directory and add it again. With --peers or after keelson init, stop it, move its data directory away and start it instead", "member", self, "all", ix.Corrupt(0))
		close(now)
	case !stop && stopped:
		c.logger.Warn("the CORRUPT alarm for this member is disarmed; it serves keys again", "member", self)
		c.corrupted.Store(new(make(chan struct{})))
	}
	wait.Nudge(c.changed)
}
