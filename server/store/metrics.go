package store

import (
	"context"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (s *Store) registerMetrics() error {
	r := s.opts.Reporting
	cluster := Versions{}.ClusterVersion()
	m := metrics.Sources{
		Index: s.Data.Index, Hub: s.hub.Stats, Pending: s.hub.Pending, Size: s.log.Size, Kept: s.Data.RetentionStats,
		HasLeader: s.HasLeader, IsLearner: s.IsLearner, Members: s.memberIDs,
		Answers: s.opts.Shared.Answers, Damage: s.Data.DamageStats,
		Guest: r.Guest, Features: r.Features, Member: s.MemberID(), Quota: max(s.Settings.QuotaBackendBytes, 0),
		ServerVersion: version.Version, ClusterVersion: cluster[:strings.LastIndexByte(cluster, '.')],
	}
	if s.raft != nil {
		m.IsLeader = s.raft.InCharge
		m.Consensus = s.raft.Counts
		m.Connected = func(id uint64) bool { return !s.raft.ActiveSince(id).IsZero() }
		m.Journaled = func() uint64 { return 0 }
	} else {
		m.IsLeader = s.HasLeader
		m.Size = s.sizeIfLinked
		m.Connected = func(uint64) bool { return false }
		m.Consensus = func() metrics.Consensus {
			last, applied := s.indexes()
			return metrics.Consensus{Committed: last, Applied: applied, LeaderChanges: 1}
		}
	}
	if r, ok := s.log.(drivers.ReadCounter); ok {
		m.Reading = r.Reading
	}
	if err := r.Registry.Register(s.opts.Conditions); err != nil {
		return err
	}
	if err := s.registerRelaxedMetrics(r.Registry); err != nil {
		return err
	}
	s.Prefixes = &usage.Collector{Counters: s.usage, Index: s.Data.Index, NamePrefixes: s.Settings.MetricsNamePrefixes}
	if err := r.Registry.Register(s.Prefixes); err != nil {
		return err
	}
	return s.counted.Register(r.Registry, m)
}

// sizeIfLinked is like Log.Size, but fails at once while the link to a shared log is down. Otherwise a silent database would make the
// scrape of the metrics time out, and etcd_server_has_leader would never be seen as 0.
func (s *Store) sizeIfLinked(ctx context.Context) (total, inUse int64, err error) {
	if !s.HasLeader() {
		return 0, 0, drivers.ErrNoLeader
	}
	return s.log.Size(ctx)
}

func (s *Store) memberIDs() (ids []uint64) {
	for _, m := range s.Group.Members() {
		ids = append(ids, m.ID)
	}
	return ids
}

// revisionCompactions is the time between two automatic compactions in revision mode, as in etcd.
const revisionCompactions = 5 * time.Minute

func (s *Store) usageOptions() usage.Options {
	o := usage.Options{
		Store: s.Data, Counters: s.usage, Cluster: s.ClusterID(), Member: s.MemberID(), Members: s.Group.Members, Leader: s.Group.LeaderID,
		Size: s.log.Size, QuotaBytes: max(s.Settings.QuotaBackendBytes, 0), Retention: s.Settings.HistoryRetention,
		Conditions: s.opts.Conditions, Disk: s.disk.Load, SyncMode: s.syncMode, Setup: s.setup,
		NearQuota: func(selected func(mvcc.Range) bool) bool { return s.fullPrefixes(selected) != nil },
	}
	if s.equals != nil {
		o.SharedDatabase = true
		o.Size = s.sizeIfLinked
	}
	o.CompactEvery = s.compaction.Period
	if s.compaction.Revisions > 0 {
		o.CompactEvery = revisionCompactions
	}
	return o
}

// Overview returns the overview for root, with the promises. Their evidence may take proveMS. The store must be ready.
func (s *Store) Overview(ctx context.Context, proveMS int64) (*usagepb.OverviewResponse, error) {
	failing := s.opts.Conditions.Holds(condition.StorageFailing) // a write would end a member whose files are gone
	return s.overview.Overview(sqllog.WithCaller(ctx, mvcc.ServerItself), &usagepb.OverviewRequest{ProveMs: proveMS, Passive: failing})
}

// CompactsItself reports whether automatic compaction is on.
func (s *Store) CompactsItself() bool { return s.usageOptions().CompactEvery > 0 }

// Traffic returns what the clients of this server have asked for since Load.
func (s *Store) Traffic() usage.Traffic { return s.usage.Total() }

// Size returns the size that counts against the quota. On Postgres that is a query.
func (s *Store) Size(ctx context.Context) (int64, error) {
	total, _, err := s.usageOptions().Size(ctx)
	return total, err
}

// Check brings the conditions of a ready store up to date. It reports whether it could measure the store.
func (s *Store) Check(ctx context.Context) bool {
	return s.overview.Check(ctx).SizeError == "" && ctx.Err() == nil
}
