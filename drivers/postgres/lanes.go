package postgres

import (
	"context"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/drivers"
)

// A lane is a kind of work. A Database divides its connections among the lanes, so that slow work cannot take them all. A log with its
// own connections ignores the lanes.
type lane int

const (
	laneProbe  lane = iota // the search for a stopped holder of a lock
	laneRounds             // the poll and the announcements of all logs
	laneQuick              // ReadIndex and notifications
	laneReads              // values, history and sizes
	laneWrites             // appends, turns and scrubs
	laneWaits              // writes that have met a lock
	laneLoads              // Open and Load
	laneChores             // defragmentation, checks, the backfill, and logs that are open for inspection
	laneClaims             // the transactions that reserve the names of drafts
	laneCount
)

// limits returns how many of n connections the lane may use at once, and how many of these one log may use.
func (k lane) limits(n int) (all, each int) {
	switch k {
	case laneProbe:
		return 1, 1
	case laneRounds:
		return 2, 2
	case laneQuick, laneReads, laneWrites:
		return n / 2, 2
	case laneWaits:
		return n / 6, 1
	case laneLoads:
		return n / 6, min(max(n/6-1, 1), 2)
	}
	return max(n/12, 1), 1
}

// brief reports whether a write in this lane gives up soon if it has to wait for a lock. It would keep a connection from the other logs.
func (k lane) brief() bool { return k < laneWaits }

// afterLockTimeout returns the lane in which a call goes on that has given up waiting for a lock.
func (k lane) afterLockTimeout() lane {
	if k == laneQuick || k == laneWrites {
		return laneWaits
	}
	return k
}

// lanes holds the semaphores for the connections of a pool. Each connection is reserved for one lane, or spare. So a call that has a
// place never waits for the pool.
type lanes struct {
	all, reserved [laneCount]chan struct{}
	spare         chan struct{}
}

// newLanes divides n connections. There must be one for each lane.
func newLanes(n int) *lanes {
	s := &lanes{spare: make(chan struct{}, n-int(laneCount))}
	for k := range laneCount {
		all, _ := k.limits(n)
		s.all[k], s.reserved[k] = make(chan struct{}, all), make(chan struct{}, 1)
	}
	return s
}

// crowded reports whether a call may have to wait for a connection that the lane uses.
func (s *lanes) crowded(k lane) bool {
	return len(s.all[k]) == cap(s.all[k]) || len(s.spare) == cap(s.spare)
}

// ticket is a place in a lane: the right to use one connection.
type ticket struct {
	lane lane
	held [3]chan struct{} // the semaphores of the log, the lane and the connection
}

func (p *ticket) leave() {
	for i := len(p.held) - 1; i >= 0; i-- {
		if p.held[i] != nil {
			<-p.held[i]
			p.held[i] = nil
		}
	}
}

// enter waits for a place in a lane. A call first takes one of its log's places. So the lane's queue has at most two calls of each log,
// and the logs take turns.
func (l *Log) enter(ctx context.Context, in lane) (p ticket, err error) {
	if p.lane = in; l.db == nil {
		return p, nil
	}
	s := l.db.lanes
	for i, semaphore := range [...]chan struct{}{l.tenancy.places[in], s.all[in]} {
		if err := l.take(ctx, semaphore); err != nil {
			p.leave()
			return p, err
		}
		p.held[i] = semaphore
	}
	select {
	case s.reserved[in] <- struct{}{}:
		p.held[2] = s.reserved[in]
		return p, nil
	default:
	}
	select {
	case s.reserved[in] <- struct{}{}:
		p.held[2] = s.reserved[in]
	case s.spare <- struct{}{}:
		p.held[2] = s.spare
	case <-ctx.Done():
		err = ctx.Err()
	case <-l.closed:
		err = drivers.ErrClosed
	}
	if err != nil {
		p.leave()
	}
	return p, err
}

// conn is a connection, with its place.
type conn struct {
	pooled *pgxpool.Conn
	place  ticket
}

// Release returns the connection to the pool, and leaves its place.
func (c *conn) Release() {
	c.pooled.Release()
	c.place.leave()
}

func (c *conn) pg() *pgconn.PgConn { return c.pooled.Conn().PgConn() }
