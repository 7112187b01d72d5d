package process

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/sqllog"
)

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
	_, connected := p.log.(equals.Remote)
	_, marked := errors.AsType[*loss.Error](ended)
	return p.isOutage(ended) || connected && (marked || errors.Is(ended, drivers.ErrDiverged))
}

// isOutage reports whether an error says that the database has gone away or is locked.
func (p *Process) isOutage(err error) bool {
	_, connected := p.log.(equals.Remote)
	return datastore.LockTimedOut(err) || connected && (errors.Is(err, sqllog.ErrTimeout) || datastore.Unavailable(err))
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
