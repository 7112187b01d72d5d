package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/drivers/internal/pace"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/pemfile"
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
	warnings                   sync.Map // a logging.Reminder for each Postgres function that has raised a warning
	// fence is the last known value of the fence, a counter in the head row that rejects delayed writes.
	fence atomic.Int64

	// head is the head row as ReadIndex or Hold last read it. It is never nil.
	head atomic.Pointer[head]
	// ledger is the last whole ledger that was read or written, or nil. A read compares it with the head row before it trusts a hole.
	ledger atomic.Pointer[integrity.Ledger]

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

// Options selects a log and configures its connections. Only URL or Database is required.
type Options struct {
	// URL is a libpq connection string: postgres://user@host:port/database?parameter=value, or key=value pairs. The usual
	// parameters work: sslmode, sslcert, sslkey, sslrootcert, passfile, service, target_session_attrs, connect_timeout,
	// application_name, several hosts, and others. The PG* environment variables supply defaults. Every new connection
	// rereads the named files and PasswordFile, so they can be rotated without a restart.
	URL string

	// Database makes the log share its connections with other logs. The Database's options then apply, apart from Name, ReadOnly,
	// MustExist and Logger.
	Database *Database

	// PasswordFile names a file that contains only the password and an optional final newline. The file overrides a password in URL.
	PasswordFile string

	// Name is the log's schema, which is created if needed. Each log has its own schema. Default: keelson.
	Name string

	// AnySearchPath says that the caller has chosen the log deliberately, so a search path is no mistake. Any Name but the default
	// implies that.
	AnySearchPath bool

	// ReadOnly opens the log for inspection: nothing is created or migrated, and writes return ErrReadOnly. All reads see the
	// log as it was when it was opened.
	ReadOnly bool

	// MustExist keeps Open from creating the log. The error for a missing log matches drivers.ErrForeign and fs.ErrNotExist.
	MustExist bool

	// Connections is the maximum number of open connections. It must be at least 4. Default: 8.
	// A Database needs at least 10, and its default is 27.
	Connections int

	// IdleConnections is how many unused connections stay open. The others are closed within a minute. By default there is no limit.
	IdleConnections int

	// IdleTime is how long an unused connection stays open. Default: 5 minutes.
	// Lifetime is the age at which any connection is replaced. Default: 1 hour.
	IdleTime, Lifetime time.Duration

	// Patience is how long calls retry while the database is unreachable, starting or temporarily refusing requests. The time counts
	// from the first failure of an outage. Default: 5 s.
	Patience time.Duration

	// Answer is the timeout for one response of the database. After a timeout the connection is closed. Default: 15 s.
	Answer time.Duration

	// PollListening is the poll interval while notifications work. These polls find appends whose notifications were lost.
	// Default: 1 s.
	// PollAlone is the poll interval while notifications do not work. Default: 50 ms.
	PollListening, PollAlone time.Duration

	// Logger receives messages for the operator. Default: slog.Default().
	Logger *slog.Logger

	// dial replaces the default dialer in tests.
	dial pgconn.DialFunc
	// maintainEvery is how often Run looks for rows without checksums. Tests shorten it.
	maintainEvery time.Duration
	// snapshotTime is how long a Load in a Database keeps its snapshot. Tests shorten it.
	snapshotTime time.Duration
}

func (o Options) withDefaults() Options {
	if db := o.Database; db != nil {
		own := o
		o = db.own.opts
		o.Database, o.URL, o.Logger = db, cmp.Or(own.URL, o.URL), cmp.Or(own.Logger, o.Logger)
		o.Name, o.ReadOnly, o.MustExist = own.Name, own.ReadOnly, own.MustExist
	}
	o.Name = cmp.Or(o.Name, defaultName)
	o.AnySearchPath = o.AnySearchPath || o.Name != defaultName
	o.Connections = cmp.Or(o.Connections, 8)
	o.IdleConnections = cmp.Or(o.IdleConnections, o.Connections)
	o.IdleTime = cmp.Or(o.IdleTime, 5*time.Minute)
	o.Lifetime = cmp.Or(o.Lifetime, time.Hour)
	o.Patience = cmp.Or(o.Patience, 5*time.Second)
	o.Answer = cmp.Or(o.Answer, 15*time.Second)
	o.PollListening = cmp.Or(o.PollListening, time.Second)
	o.PollAlone = cmp.Or(o.PollAlone, 50*time.Millisecond)
	o.maintainEvery = cmp.Or(o.maintainEvery, 2*time.Second)
	o.snapshotTime = cmp.Or(o.snapshotTime, 30*time.Second)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o
}

// name matches the valid names of logs. Postgres must accept such a name both for the schema and in the notification channel's name.
var name = regexp.MustCompile(`^[a-z_][a-z0-9_-]{0,47}$`)

// ValidName reports whether a log may have this name.
func ValidName(s string) bool { return name.MatchString(s) && !strings.HasPrefix(s, "pg_") }

func (o Options) validate() error {
	switch {
	case o.URL == "":
		return errors.New("the database's URL is missing")
	case o.Database != nil && o.URL != o.Database.own.opts.URL:
		return errors.New("the log's URL differs from that of its shared database: leave it out")
	case !ValidName(o.Name):
		return fmt.Errorf("%q cannot be a log's name: use 1 to 48 lowercase letters, digits, _ and -. The name must not begin with a digit, - or pg_", o.Name)
	case o.Connections < 4:
		return fmt.Errorf("%d connections are too few: at least 4 are needed", o.Connections)
	case o.Patience < 0 || o.Answer < 0 || o.PollListening < 0 || o.PollAlone < 0:
		return errors.New("a duration is negative")
	}
	return nil
}

// readsAtOnce returns how many connections may read values and history at once. Five other connections are reserved: one for appends,
// one for ReadIndex, two for housekeeping and one for LISTEN.
func (o Options) readsAtOnce() int { return max(o.Connections-5, 1) }

// parse reads the URL, as pgclient.Parse does. Errors do not show its password.
func (o Options) parse() (*pgconn.Config, map[string]string, error) {
	cc, params, err := pgclient.Parse(o.URL)
	if errors.As(err, new(*pgclient.ParamError)) {
		return nil, nil, err
	}
	if reason := errors.Unwrap(err); reason != nil && strings.Contains(err.Error(), "failed to configure TLS (") {
		// The reason is safe to show: it contains only TLS parameters, never a password.
		if strings.Contains(reason.Error(), "unable to add CA") {
			reason = fmt.Errorf("sslrootcert %s has no readable BEGIN CERTIFICATE (openssl x509 -in FILE -out NEW converts a TRUSTED CERTIFICATE)", o.parameter("sslrootcert"))
		}
		return nil, nil, fmt.Errorf("the TLS files or parameters of the database's URL or environment cannot be used: %w", reason)
	}
	if err != nil {
		// Drop the parser's error: it may show the password of a malformed URL.
		return nil, nil, errors.New("cannot parse the database's URL: it must be postgres://user@host:port/database?parameter=value, or key=value pairs. It is not shown, because it may have a password")
	}
	if cc.TLSConfig != nil || slices.ContainsFunc(cc.Fallbacks, func(f *pgconn.FallbackConfig) bool { return f.TLSConfig != nil }) {
		if err := pemfile.Check(o.parameter("sslrootcert"), o.parameter("sslcert")); err != nil {
			return nil, nil, fmt.Errorf("the TLS files of the database's URL or environment cannot be used: %w", err)
		}
	}
	if cc.ConnectTimeout == 0 {
		cc.ConnectTimeout = 5 * time.Second
	}
	if cc.RuntimeParams["application_name"] == "" {
		cc.RuntimeParams["application_name"] = "keelson"
	}
	return cc, params, nil
}

// ConnConfig returns the configuration of a plain connection to the log's database.
func (o Options) ConnConfig() (*pgconn.Config, error) {
	config, _, err := o.parse()
	if err == nil && o.PasswordFile != "" {
		config.Password, err = o.password()
	}
	return config, err
}

var errPassword = errors.New("read the database's password")

func (o Options) password() (string, error) {
	password, err := human.ReadPassword(o.PasswordFile)
	if err != nil {
		return "", fmt.Errorf("%w: %w", errPassword, err)
	}
	return password, nil
}
