package postgres

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
	"github.com/keelson-io/keelson/drivers/internal/pace"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

var (
	_ drivers.Shared       = (*Log)(nil)
	_ drivers.ReadCounter  = (*Log)(nil)
	_ drivers.Sizer        = (*Log)(nil)
	_ drivers.Estimator    = (*Log)(nil)
	_ drivers.Checker      = (*Log)(nil)
	_ drivers.Defragmenter = (*Log)(nil)
	_ drivers.Checksummed  = (*Log)(nil)
	_ drivers.DamageLoader = (*Log)(nil)
)

// Log is a log in a schema of a Postgres database. See the package's comment for the rules of concurrency.
type Log struct {
	opts   Options
	logger *slog.Logger
	quoted string // the schema's name, quoted for SQL
	// onPanic is the handler of the context that was passed to Open, or nil.
	onPanic func(error)
	sql     *statements
	// self identifies this process in notifications.
	self drivers.BatchID

	*connector
	// db is nil unless the log shares its connections. The field "tenancy" is used only if it does.
	db      *Database
	tenancy tenancy
	outage  outage
	// frozen is the snapshot that all reads use if the log was opened with Options.ReadOnly. Otherwise the field is nil.
	frozen *snapshotTx

	// reading is a semaphore. It limits how many connections read values and history at once.
	reading chan struct{}

	// appending is a semaphore. Each Append holds it. Hold also acquires it, and keeps it until Turn.Release or the end of the next Append.
	appending chan struct{}
	turn      atomic.Pointer[turn]
	streaming streaming
	pace      pace.Meter
	// uncertainCount numbers the writes with an unknown outcome: 1, 2, 3, …
	// The field "unresolved" holds the number given to the latest such write, or 0 once that write's outcome is known.
	unresolved, uncertainCount atomic.Int64
	warnings                   sync.Map // a reminder.Reminder for each Postgres function that has raised a warning
	// fence is the last known value of the fence, a counter in the head row that rejects delayed writes.
	fence atomic.Int64

	// head is the head row as ReadIndex or Hold last read it. It is never nil.
	head atomic.Pointer[head]
	// ledger is the last whole ledger that was read or written, or nil. A read compares it with the head row before it trusts a hole.
	ledger atomic.Pointer[ledger.Ledger]

	// healed counts the values that MendValue has written.
	healed atomic.Int64

	endQueries endQueries
	// lastAppend is the batch of the last Append that has begun.
	lastAppend atomic.Pointer[drivers.BatchID]
	// heldBack counts the batches for Log.adviseDirect.
	heldBack atomic.Int64
	cache    tailCache
	// busy is set if the last headQuery found new entries. The next headQuery then fetches entries in the same round trip.
	busy atomic.Bool
	// answeredAt is when the last headQuery returned, in nanoseconds since the log was opened. newsAt is when one last had entries.
	answeredAt, newsAt atomic.Int64
	opened             time.Time
	// hasPeers is set while this process knows of other servers that use the log. Only then does an append cause a notification.
	hasPeers atomic.Bool
	// A send on this channel asks Run to notify the other servers of an append.
	appended chan struct{}

	closed    chan struct{}
	closeOnce sync.Once
	calls     sync.WaitGroup // calls that Close waits for
	closing   sync.RWMutex   // keeps new calls from racing with Close
}

// Open opens the log named by Options.Name, and creates or migrates it if needed. Open starts only the pool's goroutines: call Run for
// the background work.
//
// Errors: drivers.ErrReadOnly (a standby, missing privileges), ErrForeign, ErrNewer, ErrCorrupt, ErrLocked (servers run on schema 1),
// or a connection error. No error contains a password.
func Open(ctx context.Context, opts Options) (*Log, error) {
	opts = opts.withDefaults()
	if err := opts.validate(); err != nil {
		return nil, fmt.Errorf("open the log: %w", err)
	}
	l := newLog(opts)
	l.onPanic = contain.Handler(ctx)
	if err := l.open(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("open the log %s: %w", opts.Name, classify(err)), l.Close())
	}
	return l, nil
}

// newLog returns an unconnected Log. The options must be valid.
func newLog(opts Options) *Log {
	l := &Log{
		opts:      opts,
		logger:    opts.Logger,
		quoted:    pgclient.Quote(opts.Name),
		reading:   make(chan struct{}, opts.readsAtOnce()),
		appending: make(chan struct{}, 1),
		appended:  make(chan struct{}, 1),
		closed:    make(chan struct{}),
		opened:    time.Now(),
		cache:     tailCache{changed: make(chan struct{})},
	}
	if opts.Database == nil {
		l.connector = new(connector)
	} else {
		l.share(opts.Database)
	}
	l.sql = l.newStatements()
	l.head.Store(new(head))
	_, _ = rand.Read(l.self[:]) // never fails
	return l
}

func (l *Log) open(ctx context.Context) (err error) {
	if err := l.connect(ctx); err != nil {
		return err
	}
	if l.opts.ReadOnly {
		if l.frozen, err = l.snapshot(ctx, laneChores); err != nil {
			return err
		}
	}
	if err := l.prepare(ctx); err != nil {
		return err
	}
	_, err = l.ReadIndex(ctx)
	return err
}

// guard returns the context for work that has no caller. A panic in that work ends only the log's store, if the process serves many.
func (l *Log) guard() context.Context { return contain.With(context.Background(), l.onPanic) }

// markUncertain records that a write's outcome is unknown, and returns ErrUncertain with the given cause.
func (l *Log) markUncertain(why error) error {
	l.unresolved.Store(l.uncertainCount.Add(1))
	return fmt.Errorf("%w: %w", drivers.ErrUncertain, why)
}

// begin registers a call that Close must wait for. On success the caller must call l.end.
func (l *Log) begin(ctx context.Context) error {
	l.closing.RLock()
	defer l.closing.RUnlock()
	if err := l.usable(ctx); err != nil {
		return err
	}
	l.calls.Add(1)
	return nil
}

func (l *Log) end() { l.calls.Done() }

// take acquires one unit of a semaphore: l.reading or l.appending.
func (l *Log) take(ctx context.Context, semaphore chan<- struct{}) error {
	select {
	case semaphore <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-l.closed:
		return drivers.ErrClosed
	}
}

// writable returns an error if the log cannot be written now.
func (l *Log) writable(ctx context.Context) error {
	if err := l.usable(ctx); err != nil {
		return err
	}
	if l.opts.ReadOnly {
		return fmt.Errorf("%w: it was opened for inspection", drivers.ErrReadOnly)
	}
	if l.unresolved.Load() != 0 {
		return drivers.ErrUnresolved
	}
	return nil
}

// Close waits for running calls, fails blocked calls with ErrClosed, and closes the connections, unless they are a Database's.
func (l *Log) Close() error {
	l.closeOnce.Do(func() {
		l.closing.Lock()
		close(l.closed)
		l.closing.Unlock()
		if t := l.turn.Load(); t != nil {
			t.Release()
		}
		l.calls.Wait()
		if l.frozen != nil {
			l.frozen.close()
		}
		if l.db != nil {
			l.db.forget(l)
		} else if l.pool != nil {
			l.pool.Close()
		}
	})
	return nil
}

// Reserved implements drivers.Reservable. A log in Postgres takes no relaxed writes.
func (l *Log) Reserved() bool { return false }

// LostRaftLog reports false: Postgres needs no Raft log.
func (l *Log) LostRaftLog() bool { return false }

// EndUncertain reports false: Postgres needs no Raft log.
func (l *Log) EndUncertain() bool { return false }
