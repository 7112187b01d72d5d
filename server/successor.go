package server

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog"
)

// successor returns the unprepared Process that takes the place of p, if p has ended with a start.Transition or loss.ErrSettled,
// or has lost its database during the start. It then closes p. Otherwise it returns nil, and the server's result.
func (p *Process) successor(ctx context.Context, ended error) (*Process, error) {
	if ctx.Err() != nil && !wait.Closed(p.attempt.ready) && p.isOutage(ended) {
		return nil, nil // the stop has come between two attempts
	}
	t, interrupted := p.starter.facts.After(ended), p.lostDatabaseInStart(ctx, ended)
	if t == nil && !interrupted && !errors.Is(ended, loss.ErrSettled) {
		return nil, ended
	}
	if t = cmp.Or(t, new(start.Transition)); t.To != start.Misplaced { // that server logs its condition
		p.logger.Warn("the server begins again", "why", ended.Error())
	}
	next := newProcess(p.given, p.env)
	next.opts.ForceNewCluster = false
	if interrupted {
		next.attempt = p.nextAttempt()
	} else if !wait.Closed(p.attempt.ready) {
		next.attempt.ready = p.attempt.ready
	}
	next.starter.facts = start.Facts{Ended: *t, Rejoined: p.starter.facts.Rejoined}
	p.waiting.HandOver(next.waiting)
	next.info, p.info = p.info, next.info // it stays up
	if err := p.Close(); err != nil {
		next.logger.Warn("the data was not closed cleanly, so the next start is like one after a crash", "error", err)
	}
	if interrupted {
		wait.Sleep(ctx, attemptPause)
	}
	return next, nil
}

// Next takes the result of Run. If the server must begin again, Next closes p, and opens the Process to run next. That
// may wait until ctx ends. Otherwise Next returns nil, and the server's result.
func (p *Process) Next(ctx context.Context, ended error) (*Process, error) {
	next, err := p.successor(ctx, ended)
	if next == nil {
		return nil, err
	}
	if next, err = next.start(ctx); ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return nil, nil
	}
	return next, err
}

// attempt is what one start passes from Process to Process, if its database interrupts it.
type attempt struct {
	// ready is the channel of store.Store.Ready. A caller may have taken it from the first Process.
	ready chan struct{}
	// seen is the last state that the start has loaded. The interruption may have been a failover that has lost it.
	seen loss.Seen
	// deadline is set by the first interruption. An interruption after the deadline ends the start, which could otherwise go on for ever.
	deadline time.Time
}

const attemptPause = 500 * time.Millisecond

// lostDatabaseInStart reports whether the database has gone away, is locked or has lost writes, and the server was not ready yet.
// datastore.AwaitDatabase has dealt with a database that was away from the beginning.
func (p *Process) lostDatabaseInStart(ctx context.Context, ended error) bool {
	if a := p.attempt; wait.Closed(a.ready) || ctx.Err() != nil || !a.deadline.IsZero() && time.Now().After(a.deadline) {
		return false
	}
	_, marked := errors.AsType[*loss.Error](ended)
	return p.isOutage(ended) || p.connected && (marked || errors.Is(ended, drivers.ErrDiverged))
}

// isOutage reports whether an error says that the database has gone away or is locked.
func (p *Process) isOutage(err error) bool {
	return datastore.LockTimedOut(err) || p.connected && (errors.Is(err, sqllog.ErrTimeout) || datastore.Unavailable(err))
}

func (p *Process) nextAttempt() attempt {
	next := p.attempt
	if next.deadline.IsZero() {
		next.deadline = time.Now().Add(datastore.StartPatience)
	}
	if p.store != nil {
		next.seen = loss.SeenIn(p.store.Data.Index())
	}
	return next
}
