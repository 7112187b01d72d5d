package store

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog"
)

var errNowStandby = status.Error(codes.Unavailable, "keelson: the store has become a standby, so the watch must begin again")

// tellWatchers passes an update to the hub.
func (s *Store) tellWatchers(u sqllog.Update) {
	// A copy skips events, so no watch from before the standby's first record may go on. A server without --standby-of can have such
	// watches. If it has lagged, it may already be the owner.
	if u.Index != nil {
		record := u.Index.Standby()
		if first := record.Phase != 0 && !s.hadStandbyRecord; first || record.Active() {
			s.hub.Interrupt(errNowStandby)
		}
		s.hadStandbyRecord = record.Phase != 0
	}
	if u.AuthAt > 0 {
		s.hub.Restrict(u.Index, u.AuthAt)
	}
	switch {
	case u.Watchable:
		s.hub.Publish(u.Index, u.Events)
	case u.Kind == sqllog.Reloaded:
		s.hub.Reloaded(u.Index)
	case u.Kind == sqllog.Diverged:
		s.hub.Break(u.Err)
	}
}

// notifyBackgroundTasks passes an update to the lessor, the compactor and the other servers.
func (s *Store) notifyBackgroundTasks(u sqllog.Update) {
	switch {
	case u.Kind == sqllog.Reloaded:
		s.Lessor.Reloaded(u.Index)
	case len(u.Leases) > 0, u.Standby:
		s.Lessor.Changed(u.Index, u.Leases)
	case u.Kind == sqllog.Diverged:
		s.reportDiverged(u.Err)
	}
	if u.Index != nil && u.Index.Rest() != nil {
		s.Lessor.Changed(u.Index, nil) // a running lessor removes another server's Rest
	}
	// Each change of a user or role stores all of it again. A series of grants would fill the quota before the next regular scrub.
	if u.Compacted || u.AuthAt > 0 && u.Index.MuchGarbage() {
		s.Compactor.Compacted()
	}
	wait.Nudge(s.updated)
}

// count passes an update to the metrics. It must run before the lessor forgets the leases that have ended.
func (s *Store) count(u sqllog.Update) {
	switch u.Kind {
	case sqllog.Committed:
		if u.Watchable {
			s.counted.Published(u.Events)
		}
		if len(u.Leases) > 0 {
			s.counted.LeasesChanged(u.Index, u.Leases, s.remaining)
		}
	case sqllog.Appended:
		s.appended(len(u.Requests), u.Entries, u.Took)
		s.counted.InFlight(u.InFlight + 1)
	case sqllog.Applied:
		s.counted.Applied(u.Requests, u.Results, u.Took)
	case sqllog.Pruned:
		s.counted.Pruned(u.Took)
	}
}

// remaining returns a lease's remaining time, and whether the lease exists. Only the server that runs the lease timers may report a
// lease as expired. So on the other servers the remaining time is at least 1 ns.
func (s *Store) remaining(id int64) (time.Duration, bool) {
	left, known := s.Lessor.Remaining(id)
	if !s.Lessor.Counting() {
		left = max(left, 1)
	}
	return left, known
}

// appended records the duration of an append, and logs a warning if the append was slow. etcd has a similar warning for slow applies.
func (s *Store) appended(requests, entries int, took time.Duration) {
	if s.equals != nil {
		// Report the duration of the append as both sync time and commit time. This server cannot measure the disk in any other way.
		s.counted.Synced(took)
		s.counted.Committed(took)
	}
	if s.counted.Appended(took) {
		// Package etcdv3 also logs each slow request, with etcd's message.
		s.logger.Warn("a commit took too long", "took", took,
			"expected-duration", s.Settings.WarningApplyDuration, "requests", requests, "entries", entries)
	}
}
