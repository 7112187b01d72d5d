package postgres

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// leastShared is the least number of connections of a Database: one for each lane, and one for LISTEN.
	leastShared   = int(laneCount) + 1
	defaultShared = 27
)

// Database lets many logs share the connections to one Postgres database. Set Options.Database to open a log in it. All methods are
// safe for concurrent use. SHARING.md explains the design.
type Database struct {
	*connector
	// own runs the statements that belong to no single log. It has no schema.
	own       *Log
	lanes     *lanes
	rewriting chan struct{} // a semaphore for Log.Rewrite
	announcer announcer
	// polled is when the database last answered a round of the poll. It is nil unless Run is running.
	polled  atomic.Pointer[time.Time]
	refused atomic.Pointer[refusal]

	mu   sync.Mutex
	open map[*Log]struct{} // nil once the Database is closed
	// channels lists the running logs. A slice in it is never changed, only replaced.
	channels map[string][]*Log
	// While Database.relay runs, "changed" has the channels that it must look at again, and "interrupt" wakes it. Otherwise both are nil.
	changed   map[string]struct{}
	interrupt func()
	// unsent has the logs with a notification to send. It is nil unless Database.notifyAll runs.
	unsent map[*Log]struct{}
}

// OpenDatabase connects to a database. Options.Connections limits the connections of all its logs together, including the one for LISTEN.
// The options that select a log must not be set. Call Run for the background work.
func OpenDatabase(ctx context.Context, opts Options) (*Database, error) {
	opts.Connections = cmp.Or(opts.Connections, defaultShared)
	switch {
	case opts.Database != nil || opts.Name != "" || opts.ReadOnly || opts.MustExist:
		return nil, errors.New("open the database: Database, Name, ReadOnly and MustExist are options of a log: pass them to Open")
	case opts.Connections < leastShared:
		return nil, fmt.Errorf("open the database: %d connections are too few to be shared: at least %d are needed", opts.Connections, leastShared)
	}
	opts = opts.withDefaults()
	if err := opts.validate(); err != nil {
		return nil, fmt.Errorf("open the database: %w", err)
	}
	own := newLog(opts)
	own.opts.Name = fmt.Sprintf(".%x", own.self) // no log can have this name, so nobody else uses its channel
	if err := own.connect(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("open the database: %w", classify(err)), own.Close())
	}
	db := &Database{
		connector: own.connector, own: own, lanes: newLanes(opts.Connections - 1), rewriting: make(chan struct{}, 1),
		open: make(map[*Log]struct{}), channels: make(map[string][]*Log), announcer: announcer{hurry: make(chan struct{}, 1)},
	}
	own.share(db)
	if err := own.exchange(ctx, own.examineServer); err != nil {
		return nil, errors.Join(fmt.Errorf("open the database: %w", classify(err)), db.Close())
	}
	return db, nil
}

// admit records an open log.
func (db *Database) admit(l *Log) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.open == nil {
		return drivers.ErrClosed
	}
	db.open[l] = struct{}{}
	return nil
}

// forget is called when a log is closed.
func (db *Database) forget(l *Log) {
	db.mu.Lock()
	defer db.mu.Unlock()
	delete(db.open, l)
}

// Run listens and polls for all logs whose Log.Run is running. It returns when ctx ends or the Database is closed. Call it
// only once.
func (db *Database) Run(ctx context.Context) error {
	if db.own.begin(ctx) != nil {
		return nil
	}
	defer db.own.end()
	running, cancel := context.WithCancel(ctx)
	b := &background{log: db.own, nudge: make(chan struct{}, 1)}
	var wg sync.WaitGroup
	wg.Go(func() { b.listen(running) })
	wg.Go(func() { db.poll(running, b) })
	select {
	case <-db.own.closed:
	case <-ctx.Done():
	}
	cancel()
	wg.Wait()
	return nil
}

// Close closes the logs that are still open, and then the connections. It waits until every Draft is discarded.
func (db *Database) Close() error {
	db.mu.Lock()
	logs := slices.Collect(maps.Keys(db.open))
	db.open = nil
	db.mu.Unlock()
	var wg sync.WaitGroup
	for _, l := range logs {
		wg.Go(func() { _ = l.Close() }) // never fails
	}
	wg.Wait()
	err := db.own.Close()
	db.pool.Close()
	return err
}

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

// togetherLogs limits the logs in one transaction, and so its locks and its duration.
const togetherLogs = 50

// A share is one log's part of a transaction for several logs.
type share struct {
	statements []statement
	rows       [][][]byte // the result
	// err is set if the share was left out of the transaction.
	err error
}

// together runs the shares in one transaction and one round trip, and commits without waiting for the disk. If a share fails, together
// runs the transaction again without it, so that one log cannot fail the others. The returned error concerns all shares.
func (db *Database) together(ctx context.Context, shares []*share) error {
	return db.own.exchangeIn(ctx, laneRounds, func(ctx context.Context, c *pgconn.PgConn) error {
		for {
			statements, owners := []statement{{sql: beginUpkeepSQL}, {sql: asyncCommitSQL}}, []*share{nil, nil}
			for _, s := range shares {
				s.rows = nil
				if s.err == nil {
					statements = append(statements, s.statements...)
					owners = append(owners, slices.Repeat([]*share{s}, len(s.statements))...)
				}
			}
			done, err := pipeline(ctx, c, append(statements, statement{sql: "END"}), func(i int, row [][]byte) error {
				if s := owners[i]; s != nil {
					kept := make([][]byte, len(row))
					for j := range row {
						kept[j] = bytes.Clone(row[j])
					}
					s.rows = append(s.rows, kept)
				}
				return nil
			})
			failed := len(done)
			e, ok := errors.AsType[*pgconn.PgError](err)
			statementFailed := ok && e.SeverityUnlocalized == "ERROR" // the session has survived
			belongsToShare := failed < len(owners) && owners[failed] != nil
			if !statementFailed || !belongsToShare {
				return err
			}
			owners[failed].err = err
			rollBack(ctx, c)
		}
	})
}
