package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrIdle is a cause for the end of Run's context. It says that the store has no clients, and will run again as soon as one comes.
// The leases then run on. After any other stop they stand still, as in etcd.
var ErrIdle = errors.New("the store has no clients")

// restTime limits the writes that let the leases run on.
const restTime = 15 * time.Second

// wakeLeases charges the leases with the time since a stop by ErrIdle.
func (s *Store) wakeLeases(ctx context.Context) error {
	if s.opts.Dormant {
		return nil
	}
	err := s.Lessor.Wake(ctx, s.Now)
	if err == nil {
		return nil
	}
	// A store with a full disk or an alarm must start, so that it can be mended. Its leases do not end on time anyway.
	if ctx.Err() == nil && (s.raft != nil || errors.Is(err, mvcc.ErrCorrupt)) {
		s.logger.Warn("the leases that expired while the store was unloaded could not be revoked yet", "error", err)
		return nil
	}
	return fmt.Errorf("revoke the leases that expired while the store was unloaded: %w", err)
}

// stopLeases records the leases of a store that has stopped serving for the given cause.
func (s *Store) stopLeases(ctx context.Context, cause error) {
	limit := StopTime
	idle := errors.Is(cause, ErrIdle) && s.isReady()
	if idle {
		limit = restTime
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if !idle {
		s.Lessor.Stop(ctx)
	} else if err := s.Lessor.Rest(ctx, s.Now); err != nil {
		s.logger.Warn("the leases stand still until the store is loaded again", "error", err)
	}
}

func (s *Store) isReady() bool {
	return wait.Closed(s.ready)
}

// revisionAt implements compact.Options.RevisionAt.
func (s *Store) revisionAt(ctx context.Context, t time.Time) (int64, error) {
	extent, err := s.Data.Extent(ctx)
	if err != nil {
		return 0, err
	}
	rev, _, err := s.Data.RevisionAt(ctx, extent, s.opts.Machine.Now().Add(time.Until(t)).UnixMilli())
	if doubt, ok := errors.AsType[*walltime.Doubt](err); ok {
		return doubt.From.Revision, nil // the earliest candidate is old enough in any case
	}
	return rev, err
}
