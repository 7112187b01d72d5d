package lessor

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Renew restarts the TTL of a lease, and returns the TTL in seconds. It returns mvcc.ErrLeaseNotFound for an unknown lease. For
// an expired lease, Renew waits for the revocation, and then returns the same error.
func (l *Lessor) Renew(ctx context.Context, id int64) (int64, error) {
	if l.shared() {
		// Write the renewal to the log. If another server expires the lease at the same time, the first of the two entries wins.
		ttl, err := l.store.Do(ctx, &mvcc.Renew{ID: id}, 0)
		if err != nil {
			return 0, err
		}
		return ttl.(int64), nil
	}
	l.mu.Lock()
	if !l.countingLocked() {
		l.mu.Unlock()
		return 0, drivers.ErrNotLeader
	}
	le, ok := l.leases[id]
	term, termEnded := l.term, l.termEnded
	if !ok {
		l.mu.Unlock()
		return 0, l.confirm(ctx, term, mvcc.ErrLeaseNotFound)
	}
	if le.expiring || !time.Now().Before(le.deadline) {
		l.mu.Unlock()
		var stalled <-chan struct{}
		if l.opts.Stalled != nil {
			stalled = l.opts.Stalled()
		}
		select {
		case <-le.gone:
			return 0, mvcc.ErrLeaseNotFound
		case <-termEnded:
			return 0, drivers.ErrNotLeader // the new leader may have extended the lease
		case <-stalled:
			return 0, drivers.ErrNoLeader // a new leader may exist, and may have extended the lease
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
	old, renewed := le.deadline, time.Now().Add(le.ttl)
	l.setDeadline(le, renewed)
	le.renewed = true
	checkpointed, recording := le.recorded < le.ttl || le.doubtful != nil, le.recording
	l.mu.Unlock()
	if checkpointed || recording != nil {
		if err := l.clearCheckpoint(ctx, le, term, recording); err != nil {
			l.mu.Lock()
			// Restore the old deadline, unless another renewal has moved the deadline since.
			if le.deadline.Equal(renewed) {
				l.setDeadline(le, old)
			}
			l.mu.Unlock()
			return 0, err
		}
	}
	return int64(le.ttl / time.Second), l.confirm(ctx, term, nil)
}

// confirm returns its last argument if this server is still the leader of the given term. Otherwise confirm fails, because another
// leader may have revoked or granted the lease. A change of leader after this check is safe: a renewed lease has no checkpoint, so the
// next leader starts from the full TTL.
func (l *Lessor) confirm(ctx context.Context, term uint64, answer error) error {
	if l.opts.Leadership == nil {
		return answer
	}
	if _, err := l.store.Linearizable(ctx); err != nil {
		return err
	}
	// Linearizable succeeds on a follower too, so check leadership.
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.countingLocked() || l.term != term {
		return drivers.ErrNotLeader
	}
	return answer
}

// clearCheckpoint records in the log that a lease has its full TTL. The method first waits for any running checkpoint, so that the
// checkpoint cannot overwrite the record. A newer lease with the same ID is not affected.
func (l *Lessor) clearCheckpoint(ctx context.Context, le *lease, term uint64, recording <-chan struct{}) error {
	if recording != nil {
		select {
		case <-recording:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	l.mu.Lock()
	doubtful := le.doubtful
	l.mu.Unlock()
	_, err := l.store.Do(ctx, &mvcc.Checkpoint{Term: term, Leases: []mvcc.Remaining{{ID: le.id, Grant: le.grant}}}, 0)
	if err == nil {
		l.mu.Lock()
		// If le.doubtful has changed, another checkpoint has failed meanwhile. Keep the field set, because that
		// checkpoint may still reach the log.
		if le.doubtful == doubtful {
			le.doubtful = nil
		}
		l.mu.Unlock()
	}
	return err
}
