package equals

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

const (
	// probeEvery is a little shorter than the driver's poll interval. So the probes replace the polls, and add few queries.
	probeEvery = 900 * time.Millisecond
	// lostAfter is the number of intervals without an answer after which the link counts as lost.
	lostAfter = 5
	// pollLate is the age at which the last answer to a host's shared poll no longer counts.
	pollLate = 1500 * time.Millisecond
)

var errPollLate = errors.New("the database has not responded to the poll")

// link tracks whether this server can follow a shared log. A server that cannot follow it misses the writes of the others, and its
// watches fall silent. It is then in the position of an etcd member without a leader, and tells its clients so.
type link struct {
	logger *slog.Logger
	// probe returns nil once the store has every entry that the log had at the time of the call.
	probe func(context.Context) error
	// frozen reports whether the database answers, and says that no server can write. No event is missed during that time.
	frozen func(context.Context) bool

	down atomic.Bool
	mu   sync.Mutex
	gone chan struct{} // closed while down is set
}

// Lost returns a channel that is closed when the link is lost. The channel is already closed if the link is down.
func (l *link) Lost() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.gone
}

// run probes the log until ctx ends. It counts ticks and not time, so that a pause of this process does not count as an outage.
func (l *link) run(ctx context.Context) error {
	tick := time.NewTicker(probeEvery)
	defer tick.Stop()
	var probes sync.WaitGroup
	defer probes.Wait()
	probed, frozenAnswer := make(chan error, 1), make(chan bool, 1)
	for silent, probing, asking := 0, false, false; ; {
		select {
		case <-ctx.Done():
			return nil
		case err := <-probed:
			if probing = false; err == nil {
				silent = 0
				l.set(true)
			}
		case frozen := <-frozenAnswer:
			if asking = false; frozen {
				silent = 0
			}
		case <-tick.C:
			if silent++; silent >= lostAfter {
				l.set(false)
			} else if silent > 1 && !asking {
				asking = true
				probes.Go(func() { defer contain.Catch(ctx); frozenAnswer <- l.frozen(ctx) })
			}
			if !probing {
				probing = true
				probes.Go(func() { defer contain.Catch(ctx); probed <- l.probe(ctx) })
			}
		}
	}
}

// set records whether the link works.
func (l *link) set(up bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case up != l.down.Load():
	case up:
		l.gone = make(chan struct{})
		l.down.Store(false)
		l.logger.Info("this server follows the database again")
	default:
		l.down.Store(true)
		close(l.gone)
		l.logger.Warn("this server cannot follow the database: it reports no leader, and closes the streams that require one")
	}
}

// probe implements link.probe. It asks the log first, because the store would keep a failed read as its state of health.
// The logs of a host share one poll, which usually has the answer.
func (e *Group) probe(ctx context.Context) error {
	end, at := e.db.Polled()
	var err error
	if at.IsZero() {
		var bounds drivers.Bounds
		bounds, err = e.log.ReadIndex(ctx)
		end = bounds.End
	} else if time.Since(at) > pollLate {
		return errPollLate
	}
	if err == nil && e.store.Data.Index().End.Position < end.Position {
		_, err = e.store.Data.Linearizable(ctx)
	}
	if errors.Is(err, drivers.ErrDiverged) {
		return nil // the watches have ended, and all requests fail with an error that says more
	}
	return err
}
