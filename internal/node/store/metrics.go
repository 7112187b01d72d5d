package store

import (
	"context"
	"strings"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/status/usage"
	"github.com/keelson-io/keelson/server/metrics"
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
