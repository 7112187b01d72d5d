package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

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
