package server

import (
	"strings"
	"time"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (n *Node) published(ix *mvcc.Index, events []*mvcc.Event) {
	n.hub.Publish(ix, events)
	n.counted.Published(events)
}

func (n *Node) leasesChanged(ix *mvcc.Index, ids []int64) {
	n.counted.LeasesChanged(ix, ids, n.remaining)
	n.lessor.Changed(ix, ids)
}

// remaining returns a lease's remaining time, and whether the lease exists. Only the server that runs the lease timers may report a
// lease as expired. So on the other servers the remaining time is at least 1 ns.
func (n *Node) remaining(id int64) (time.Duration, bool) {
	left, known := n.lessor.Remaining(id)
	if !n.lessor.Counting() {
		left = max(left, 1)
	}
	return left, known
}

func (n *Node) reloaded(ix *mvcc.Index) {
	n.hub.Reloaded(ix)
	n.lessor.Reloaded(ix)
}

// compacted wakes the compactor. It does nothing while the store loads, because the compactor does not exist yet.
func (n *Node) compacted() {
	if n.compactor != nil {
		n.compactor.Compacted()
	}
}

// appended records the duration of an append, and logs a warning if the append was slow. etcd has a similar warning for slow applies.
func (n *Node) appended(requests, entries int, took time.Duration) {
	if n.counted.Appended(took) {
		// Package etcdv3 also logs each slow request, with etcd's message.
		n.logger.Warn("a commit took too long", "took", took,
			"expected-duration", n.opts.WarningApplyDuration, "requests", requests, "entries", entries)
	}
}

func (n *Node) registerMetrics(member uint64) error {
	cluster := versions{}.ClusterVersion()
	s := metrics.Sources{
		Index: n.store.Index, Hub: n.hub.Stats, Pending: n.hub.Pending, Size: n.log.Size, Kept: n.store.RetentionStats,
		HasLeader: n.HasLeader, IsLearner: n.IsLearner, Members: n.memberIDs,
		Guest: !n.host.OwnsProcess, Member: member, Quota: max(n.opts.QuotaBackendBytes, 0),
		ServerVersion: config.EtcdVersion(), ClusterVersion: cluster[:strings.LastIndexByte(cluster, '.')],
	}
	n.group.wireMetrics(&s)
	if r, ok := n.log.(interface{ Reading() int }); ok {
		s.Reading = r.Reading
	}
	for _, f := range n.opts.FeatureGates.Features() {
		s.Features = append(s.Features, metrics.Feature(f))
	}
	return n.counted.Register(n.metrics, s)
}

func (n *Node) memberIDs() (ids []uint64) {
	for _, m := range n.group.Members() {
		ids = append(ids, m.ID)
	}
	return ids
}

func (c *cluster) peerCounter(id uint64) peer.Counter { return c.node.counted.Peer(id) }
