package store

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
	if _, ok := s.log.(obstacleFinder); ok {
		o.WhyNoLeader = s.whyNoDatabase
	}
	if s.raft != nil {
		o.WhyNoLeader = func() (string, remedy.Plan) {
			a := s.raft.Absence()
			return a.WhyNoLeader, a.OfLeader
		}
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
