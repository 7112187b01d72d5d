package sqllog

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrHalted is the former name of ErrStalled.
//
// Deprecated: use ErrStalled.
var ErrHalted = ErrStalled

// MostRewound is the former name of MaxRewoundKeys.
//
// Deprecated: use MaxRewoundKeys.
const MostRewound = MaxRewoundKeys

// Kept is the former name of RetentionStats.
//
// Deprecated: use RetentionStats.
func (s *Store) Kept() Kept { return s.RetentionStats() }

// HashHere is the former name of LocalHashKV.
//
// Deprecated: use LocalHashKV.
func (s *Store) HashHere(ctx context.Context, rev int64) (Hash, error) {
	return s.LocalHashKV(ctx, rev)
}

// ensureHooks sets each deprecated hook that is nil to a function that does nothing.
func (o *Options) ensureHooks() {
	if o.Publish == nil {
		o.Publish = func(*mvcc.Index, []*mvcc.Event) {}
	}
	if o.Leases == nil {
		o.Leases = func(*mvcc.Index, []int64) {}
	}
	if o.Members == nil {
		o.Members = func(*mvcc.Index) {}
	}
	if o.Auth == nil {
		o.Auth = func(*mvcc.Index, int64) {}
	}
	if o.Alarms == nil {
		o.Alarms = func(*mvcc.Index) {}
	}
	if o.Reloaded == nil {
		o.Reloaded = func(*mvcc.Index) {}
	}
	if o.Diverged == nil {
		o.Diverged = func(error) {}
	}
	if o.Compacted == nil {
		o.Compacted = func() {}
	}
	if o.Appended == nil {
		o.Appended = func(int, int, time.Duration) {}
	}
	if o.Applied == nil {
		o.Applied = func([]any, []mvcc.Result, time.Duration) {}
	}
	if o.Pruned == nil {
		o.Pruned = func(time.Duration) {}
	}
}

// callHooks passes an update to the deprecated hooks. Their order is part of the released API.
func (o *Options) callHooks(u *Update) {
	switch u.Kind {
	case Committed:
		if u.Compacted {
			o.Compacted()
		}
		if u.Members {
			o.Members(u.Index)
		}
		if u.Alarms {
			o.Alarms(u.Index)
		}
		if u.AuthAt > 0 {
			o.Auth(u.Index, u.AuthAt)
		}
		if u.Watchable {
			o.Publish(u.Index, u.Events)
		}
		if len(u.Leases) > 0 {
			o.Leases(u.Index, u.Leases)
		}
	case Reloaded:
		o.Auth(u.Index, u.AuthAt)
		o.Reloaded(u.Index)
		o.Members(u.Index)
		o.Alarms(u.Index)
		o.Compacted()
	case Diverged:
		o.Diverged(u.Err)
	case Appended:
		o.Appended(len(u.Requests), u.Entries, u.Took)
	case Applied:
		o.Applied(u.Requests, u.Results, u.Took)
	case Pruned:
		o.Pruned(u.Took)
	}
}
