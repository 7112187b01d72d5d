package postgres

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// tenancy is the state that a log has only in a Database.
type tenancy struct {
	places [laneCount]chan struct{} // the log's semaphore for each lane

	subscribed atomic.Bool  // the Database listens and polls for the log
	polledAt   atomic.Int64 // like Log.answeredAt, for the shared poll
	missed     atomic.Bool  // a notification may have been missed, so the next round must poll the log
	suspect    atomic.Bool  // the log's table may be locked, so the log is polled before the others
	// pollsAlone and announcesAlone keep the log out of the shared transactions until a call of its own succeeds.
	pollsAlone, announcesAlone atomic.Bool
	check                      chan struct{} // asks Log.follow for a ReadIndex
	announced                  atomic.Pointer[presence]
	// noted is the head row's position "reached" as Log.noteEnd last saw it. The shared poll does not read that row.
	noted atomic.Int64

	mu sync.Mutex
	// calls counts the log's calls since the time "counted". busyUntil is a second after they last reached busyCalls within a second.
	calls              int
	counted, busyUntil time.Time
}

const (
	// mostPrepared limits the prepared statements of one session. A busy log needs about five.
	mostPrepared = 64
	// clearEvery is how often a full session drops its prepared statements, to make room for the logs that are busy now.
	clearEvery = 10 * time.Second
	// busyCalls is the number of calls in a second from which a log's statements are worth preparing.
	busyCalls = 20
)

// share makes a new log use the connections of db.
func (l *Log) share(db *Database) {
	l.db, l.connector, l.cache.limit = db, db.connector, sharedTailBytes
	l.tenancy.check = make(chan struct{}, 1)
	for k := range laneCount {
		_, each := k.limits(l.opts.Connections - 1)
		l.tenancy.places[k] = make(chan struct{}, each)
	}
}

// refusal is a failed attempt to connect.
type refusal struct {
	err error
	at  time.Time
}

// refusalLasts is how long all logs of a Database take one refusal for their own.
const refusalLasts = 50 * time.Millisecond

// fromPool acquires a connection. It keeps a thousand logs from each dialing a database that is down.
func (l *Log) fromPool(ctx context.Context) (*pgxpool.Conn, error) {
	if l.db == nil {
		return l.pool.Acquire(ctx)
	}
	if r := l.db.refused.Load(); r != nil && time.Since(r.at) < refusalLasts {
		if s := l.pool.Stat(); s.IdleConns()+s.AcquiredConns() == 0 {
			return nil, r.err
		}
	}
	c, err := l.pool.Acquire(ctx)
	if ctx.Err() == nil && errors.As(err, new(*pgconn.ConnectError)) {
		l.db.refused.Store(&refusal{err, time.Now()})
	}
	return c, err
}

// countCall counts a call, and reports whether the log is busy.
func (t *tenancy) countCall() (busy bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	if now.Sub(t.counted) > time.Second {
		t.calls, t.counted = 0, now
	}
	if t.calls++; t.calls >= busyCalls {
		t.busyUntil = now.Add(time.Second)
	}
	return now.Before(t.busyUntil)
}

// setUpShared completes setUpSession for a connection of a Database.
func (l *Log) setUpShared(ctx context.Context, c *conn) {
	p := sessionOf(c.pg())
	p.shared, p.brief = true, c.place.lane.brief()
	p.used = p.used && l.cache.position() >= largeLog && l.tenancy.countCall() // DISCARD PLANS for a growing log would hit the other logs too
	if p.used && len(p.names) >= mostPrepared && time.Since(p.cleared) >= clearEvery && !inTransaction(c.pg()) {
		// If the connection is broken, the next statement reports the error.
		if run(ctx, c.pg(), "DEALLOCATE ALL") == nil {
			clear(p.names)
			p.cleared = time.Now()
		}
	}
}
