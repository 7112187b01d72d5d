package backup

import (
	"context"
	"crypto/sha256"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
)

// trigger says why a step runs.
type trigger int

const (
	onSchedule trigger = iota // the pause has ended
	listNow                   // Refresh was called
	makeNow                   // MakeNow was called
)

// stepRequest asks Run for a step.
type stepRequest struct {
	trigger trigger
	done    chan struct{}
}

// Refresh makes the leader list the target now, and make a backup if one is due or has failed. It returns the Failure afterwards.
// The work goes on if ctx ends first.
func (r *Runner) Refresh(ctx context.Context) error { return r.requestStep(ctx, listNow) }

// MakeNow is like Refresh, but always makes a backup.
func (r *Runner) MakeNow(ctx context.Context) error { return r.requestStep(ctx, makeNow) }

// requestStep has Run make a step, and waits for its result.
func (r *Runner) requestStep(ctx context.Context, why trigger) error {
	request := stepRequest{why, make(chan struct{})}
	select {
	case r.requests <- request:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case <-request.done:
		return r.Failure()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Failure returns the cause of Stats.Failed, or nil.
func (r *Runner) Failure() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.stats.Failed {
		return nil
	}
	return r.failure
}

// Settled reports whether the Runner has reviewed the target as the leader, and has neither findings nor a failure.
func (r *Runner) Settled() bool { return r.settled.Load() }

// Listed gets a signal after each listing of the leader, and the backup that may follow it. Unread signals count as one.
func (r *Runner) Listed() <-chan struct{} { return r.listed }

// Last returns Stats.Last and its age. A clock that goes back does not make the backup younger.
func (r *Runner) Last() (Backup, time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.stats.Last, max(r.now().Sub(r.stats.Last.Time), time.Since(r.lastAt))
}

// LastMade returns the name and the SHA-256 of the last file that this Runner has stored.
func (r *Runner) LastMade() (name string, sum [sha256.Size]byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.made.Name(), r.made.sum
}

// noteLastTime is called with r.mu locked, before b becomes Stats.Last.
func (r *Runner) noteLastTime(b Backup) {
	if b.Name() != r.stats.Last.Name() {
		r.lastAt = time.Now().Add(-max(r.now().Sub(b.Time), 0))
	}
}

// noteFutureDated remembers the backups that were dated in the future when they were first seen. When the clock reaches that date, such
// a backup would look new, although it may be of any age. ageUnknown deals with a clock that is not set.
func (r *Runner) noteFutureDated() {
	now, futureDated := r.now(), map[string]bool{}
	clockIsSet := !walltime.Unset(now.UnixMilli())
	for _, b := range r.have {
		name := b.Name()
		foundInFuture := clockIsSet && b.Time.After(now) && !r.verified[name]
		if foundInFuture || r.futureDated[name] {
			futureDated[name] = true
		}
	}
	r.futureDated = futureDated
}

// tolerance returns how far the clock may go back behind the last backup before another is made.
func (r *Runner) tolerance(now time.Time) time.Duration {
	const partOfInterval = 10
	next := r.o.Schedule.Next(now)
	return min(maxClockSkew, r.o.Schedule.Next(next).Sub(next).Abs()/partOfInterval)
}
