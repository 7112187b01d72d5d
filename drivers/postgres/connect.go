package postgres

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// connecting is a context key that marks the driver's own dials. noCancels refuses every dial without this key.
//
// The purpose is to block cancel requests. After abandoning a connection, pgconn dials again to send such a request. If a commit is
// waiting for a synchronous standby, the request would end that wait. The commit would then be visible without the standby's
// confirmation.
type connecting struct{}

func markConnecting(ctx context.Context) context.Context {
	return context.WithValue(ctx, connecting{}, true)
}

var errNoCancel = errors.New("nothing that was sent is cancelled")

// noCancels returns a DialFunc that refuses to connect for cancel requests.
func noCancels(dial pgconn.DialFunc) pgconn.DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		if ctx.Value(connecting{}) == nil {
			return nil, errNoCancel
		}
		return dial(ctx, network, address)
	}
}

// connector holds the connections, and what is known of the database server. The logs of a Database share one.
type connector struct {
	credentials credentials
	pool        *pgxpool.Pool
	epochs      epochs
	// privateSessions means that no pooler shares the sessions with other clients. It is set while notifications are received.
	// Their arrival proves that the sessions are private.
	privateSessions atomic.Bool
	// direct is prepared.direct of the session that was tuned last.
	direct atomic.Bool
	// pgpoolRoutes has the results of Log.behindPgpool.
	pgpoolRoutes sync.Map
	// advisedDirect is set once Log.adviseDirect has warned.
	advisedDirect atomic.Bool
	// serverAccepted is set once new connections need no check for a look-alike of Postgres. A read-only log makes none.
	serverAccepted atomic.Bool
	// readOnlyAt is when the newest connection was made, if it found a read-only primary. Otherwise it is nil.
	readOnlyAt atomic.Pointer[time.Time]
}

// connect creates the pool. Every use of a log begins here.
func (l *Log) connect(ctx context.Context) error {
	if l.db != nil {
		return l.db.admit(l)
	}
	config, params, err := l.opts.parse()
	if err != nil {
		return err
	}
	if names := pgclient.Ignored(params); len(names) > 0 {
		l.logger.Warn("some parameters of the database's URL or environment have no effect", "parameters", names)
	}
	l.configure(config)
	if err := l.keepPassword(config); err != nil {
		return err
	}
	l.credentials.last = config
	if l.pool, err = newPool(l.opts, params, l.connConfig); err != nil {
		return err
	}
	if l.opts.IdleConnections < l.opts.Connections {
		go l.trimUntilClosed()
	}
	return l.checkSearchPath(ctx)
}

// configure adds the driver's own settings and callbacks to the configuration from the URL.
func (l *Log) configure(cc *pgconn.Config) {
	l.keepCertificate(cc)
	if l.opts.dial != nil {
		cc.DialFunc = l.opts.dial
	}
	cc.DialFunc = noCancels(cc.DialFunc)
	if l.opts.ReadOnly {
		*cc = *pgclient.Validating(cc, pgclient.PinIfPrimary)
	} else {
		cc.ValidateConnect = l.validate(pgclient.SeeksWritable(cc))
	}
	cc.OnNotice = func(c *pgconn.PgConn, n *pgconn.Notice) {
		switch {
		case n.SeverityUnlocalized != "WARNING":
		case n.Routine == "SyncRepWaitForLSN":
			c.CustomData()[warningKey] = n.Message // the commit is not confirmed by a synchronous standby
		default:
			l.logWarning(n)
		}
	}
	// Close the connection after every FATAL error. pgconn misses such an error if lc_messages translates the word FATAL.
	keepOpen := cc.OnPgError
	cc.OnPgError = func(c *pgconn.PgConn, e *pgconn.PgError) bool {
		return keepOpen(c, e) && e.SeverityUnlocalized != "FATAL"
	}
}

// logWarning logs a warning from the database. The same message from the same Postgres function (Notice.Routine) is logged at most once
// a minute. The limit is needed because some warnings come with every append, for example near transaction ID wraparound.
func (l *Log) logWarning(n *pgconn.Notice) {
	if l.warningDue(n.Routine, n.Message) {
		l.logger.Warn("warning from the database", "code", n.Code, "message", n.Message, "hint", n.Hint)
	}
}

// warningDue reports whether a warning of this kind should be logged now.
func (l *Log) warningDue(kind, text string) bool {
	r, _ := l.warnings.LoadOrStore(kind, new(logging.Reminder))
	return r.(*logging.Reminder).Due(text)
}

// warningKey is a key in PgConn.CustomData. Its value is the connection's last warning about a commit that the standby did not confirm.
const warningKey = "keelson.warned"

// takeWarning returns and clears the connection's warning about an unconfirmed commit. It returns "" if there is none.
func takeWarning(c *pgconn.PgConn) string {
	w, _ := c.CustomData()[warningKey].(string)
	delete(c.CustomData(), warningKey)
	return w
}

// acquire gets a connection from the pool, and retries for up to Options.Patience. If acquire fails, none of the caller's statements
// has been sent to the database.
func (l *Log) acquire(ctx context.Context, in lane) (*conn, error) {
	for t := l.newRetrier(in); ; {
		if err := l.usable(ctx); err != nil {
			return nil, err
		}
		p, err := l.enter(ctx, in)
		if err != nil {
			return nil, err
		}
		// Pass on the caller's deadline as a cancellation. A deadline would also end the pool's ping, which would close the connection.
		actx, cancel := context.WithTimeout(markConnecting(context.WithoutCancel(ctx)), l.opts.Answer)
		stop := context.AfterFunc(ctx, cancel)
		c, err := l.fromPool(actx)
		stop()
		cancel()
		if err == nil {
			return &conn{c, p}, nil
		}
		if p.leave(); !t.again(ctx, err) {
			return nil, l.finalError(ctx, err)
		}
	}
}

// The delay between retries doubles from firstWait up to lastWait.
const (
	firstWait = 10 * time.Millisecond
	lastWait  = 500 * time.Millisecond
)

// retrier holds the backoff state of one call.
type retrier struct {
	log   *Log
	begun time.Time
	wait  time.Duration
	lane  lane // the lane for the next attempt
}

func (l *Log) newRetrier(in lane) *retrier {
	return &retrier{log: l, begun: time.Now(), wait: firstWait, lane: in}
}

// again reports whether the call should be retried after err. If so, the method waits before returning.
func (t *retrier) again(ctx context.Context, err error) bool {
	l := t.log
	// A write to a read-only primary fails at once. That is no outage, and reads may be waiting behind it.
	if ctx.Err() != nil || !isTransient(err) || code(err) == codeReadOnlyTransaction && l.readOnlyAt.Load() != nil {
		return false
	}
	if next := t.lane.afterLockTimeout(); l.db != nil && code(err) == codeLockNotAvailable && next != t.lane {
		t.lane = next
		return true
	}
	lasts := l.outage.record(err)
	if l.outage.reminder.Due(err.Error()) {
		l.logger.Warn("the database cannot be used, trying again", "error", err)
	}
	if lasts >= l.opts.Patience || time.Since(t.begun) >= l.opts.Patience {
		return false
	}
	pause := t.wait/2 + rand.N(t.wait/2)
	t.wait = min(2*t.wait, lastWait)
	select {
	case <-time.After(pause):
		return true
	case <-ctx.Done():
	case <-l.closed:
	}
	return false
}

// finalError returns ErrClosed if the log is closed, ctx.Err() if ctx has ended, and err otherwise.
func (l *Log) finalError(ctx context.Context, err error) error {
	if uerr := l.usable(ctx); uerr != nil {
		return uerr
	}
	return err
}

// exchange runs fn on a connection, with a context that expires after Options.Answer. It retries transient errors for up to
// Options.Patience, so fn must be idempotent.
func (l *Log) exchange(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	return l.exchangeIn(ctx, laneQuick, fn)
}

// exchangeIn is like exchange, in the given lane.
func (l *Log) exchangeIn(ctx context.Context, in lane, fn func(context.Context, *pgconn.PgConn) error) error {
	if l.frozen != nil {
		return l.frozen.exchange(ctx, fn)
	}
	for t := l.newRetrier(in); ; {
		c, err := l.acquire(ctx, t.lane)
		if err != nil {
			return err
		}
		err = l.withConn(ctx, c, fn)
		if err == nil {
			return nil
		}
		if !t.again(ctx, err) {
			return l.finalError(ctx, err)
		}
	}
}

// withConn runs fn once, and then releases the connection.
func (l *Log) withConn(ctx context.Context, c *conn, fn func(context.Context, *pgconn.PgConn) error) error {
	defer c.Release()
	pc := c.pg()
	// Ignore the caller's cancellation, which would close the connection. fn is short, so the caller does not wait long.
	fctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.opts.Answer)
	defer cancel()
	l.setUpSession(fctx, c)
	err := fn(fctx, pc)
	l.recordResult(pc, err)
	rollBack(fctx, pc)
	return err
}

func inTransaction(c *pgconn.PgConn) bool { return !c.IsClosed() && c.TxStatus() != 'I' }

// rollBack ends the open transaction, if there is one. If that fails, the pool closes the connection.
func rollBack(ctx context.Context, c *pgconn.PgConn) {
	if inTransaction(c) {
		_ = run(ctx, c, "ROLLBACK")
	}
}

// abandon rolls back the open transaction of c, and releases c.
func (l *Log) abandon(c *conn) {
	ctx, cancel := context.WithTimeout(context.Background(), l.opts.Answer)
	defer cancel()
	rollBack(ctx, c.pg())
	c.Release()
}

// Postgres keeps the plan of a prepared statement, and a plan for a tiny table may read all of it. So a session drops its plans whenever
// the log's position has doubled, from tinyLog up to largeLog.
const tinyLog, largeLog = 1 << 7, 1 << 14

// sizeClass rises when plans must be dropped.
func (l *Log) sizeClass() int {
	return bits.Len64(uint64(min(max(l.cache.position(), tinyLog), largeLog)))
}

// setUpSession applies the driver's settings to the whole session, and turns on prepared statements. Without prepared statements,
// query planning takes a third of the time of an append. Both steps are skipped if a connection pooler may share the session.
func (l *Log) setUpSession(ctx context.Context, held *conn) {
	c := held.pg()
	p := sessionOf(c)
	own := l.privateSessions.Load()
	p.used = own
	if own && !p.tuned {
		// Apply the settings only outside a transaction. If the connection is broken, the next statement reports the error.
		own = c.TxStatus() == 'I' && l.tuneSession(ctx, c) == nil
	}
	p.tuned = own
	if l.db != nil {
		l.setUpShared(ctx, held)
	} else if class := l.sizeClass(); own && p.sizeClass != class && !inTransaction(c) {
		if len(p.names) == 0 || dropPlans(ctx, c) == nil {
			p.sizeClass = class
		}
	}
}

// tuneSession runs tuneSessionSQL. It also detects a pooler in session mode. pgbouncer greets its clients with an invented process ID.
func (l *Log) tuneSession(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, tuneSessionSQL+", pg_catalog.pg_backend_pid(), pg_catalog.inet_client_addr()")
	if err != nil {
		return err
	}
	pid, seenAs := row[len(row)-2], row[len(row)-1]
	pgpool, err := l.behindPgpool(ctx, c, seenAs)
	if err != nil {
		return err
	}
	direct := pid == fmt.Sprint(c.PID()) && !pgpool
	sessionOf(c).direct = direct
	l.direct.Store(direct)
	return nil
}

// recordResult updates the outage and session state with the result of a database call.
func (l *Log) recordResult(c *pgconn.PgConn, err error) {
	if hidesRows(err) { // the session's row_security may be older than a policy that allows all rows
		sessionOf(c).tuned = false
	}
	switch {
	case err == nil || !isTransient(err):
		if d := l.outage.end(); d > 0 {
			l.logger.Info("the database works again", "after", d)
		}
	case code(err) == codeNoStatement, code(err) == codeStatementExists, code(err) == codeProtocolViolation:
		// Stop using prepared statements. These errors mean that a pooler now shares the sessions.
		l.privateSessions.Store(false)
	case code(err) == codeReadOnlyTransaction:
		l.renewConnections(c)
	}
}

// renewConnections is called when c turns out to be read-only. The address may lead to another primary by now, and a session keeps
// the setting with which it began. The pause keeps the refused writes of a busy server from flooding the database with connections.
func (l *Log) renewConnections(c *pgconn.PgConn) {
	const pause = 2 * time.Second
	if at := l.readOnlyAt.Load(); at == nil || time.Since(*at) > pause {
		_ = c.Close(context.Background())
		l.pool.Reset()
	}
}

// outage records when the database stopped answering.
type outage struct {
	reminder logging.Reminder

	mu    sync.Mutex
	since time.Time
	last  error
}

// record records a failure and returns the duration of the outage so far.
func (o *outage) record(err error) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.last = err
	if o.since.IsZero() {
		o.since = time.Now()
	}
	return time.Since(o.since)
}

// lastError returns the latest failure, or nil if there is no outage.
func (o *outage) lastError() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.since.IsZero() {
		return nil
	}
	return o.last
}

// lasts reports whether there is an outage.
func (o *outage) lasts() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return !o.since.IsZero()
}

// end ends the outage and returns its duration.
func (o *outage) end() time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.since.IsZero() {
		return 0
	}
	d := time.Since(o.since)
	o.since = time.Time{}
	o.reminder.Over()
	return d
}

// usable returns an error if the log is closed or ctx has ended.
func (l *Log) usable(ctx context.Context) error {
	if wait.Closed(l.closed) {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// newPool returns an empty pool. It calls config for each new connection. The map holds the URL's parameters, such as
// pool_max_conn_lifetime.
//
// The pool pings a connection that was idle for more than a second. It drops one that is released while busy or in a transaction.
// The driver sends its statements through pgconn, so pgx neither prepares nor repeats any of them.
func newPool(o Options, params map[string]string, config func() *pgconn.Config) (*pgxpool.Pool, error) {
	c, err := pgclient.PoolConfig(o.URL, config())
	if err != nil {
		return nil, err
	}
	c.MaxConns = int32(o.Connections - 1) // the listening connection is outside the pool
	c.MaxConnLifetime, c.MaxConnLifetimeJitter = o.Lifetime, 0
	c.MaxConnIdleTime, c.HealthCheckPeriod = o.IdleTime, min(time.Minute, o.IdleTime)
	c.MinConns, c.MinIdleConns, c.PingTimeout = 0, 0, o.Answer
	for name, d := range map[string]*time.Duration{
		"pool_max_conn_lifetime": &c.MaxConnLifetime, "pool_max_conn_lifetime_jitter": &c.MaxConnLifetimeJitter,
		"pool_health_check_period": &c.HealthCheckPeriod,
	} {
		if text, ok := params[name]; ok {
			if *d, err = human.ParseDuration(text); err != nil {
				return nil, fmt.Errorf("%s in the database's URL must be a duration, such as 30m", name)
			}
		}
	}
	if c.MaxConnLifetime > 0 {
		c.MaxConnLifetime = max(c.MaxConnLifetime, time.Second) // Acquire fails if new connections expire before their first use
	}
	c.MaxConnLifetimeJitter = max(c.MaxConnLifetimeJitter, 0)
	c.HealthCheckPeriod = max(c.HealthCheckPeriod, time.Second)
	c.BeforeConnect = func(_ context.Context, cc *pgx.ConnConfig) error {
		cc.Config = *config()
		// Behind a pooler, any connection may get notifications. Without a handler, pgx would keep them all.
		cc.OnNotification = func(*pgconn.PgConn, *pgconn.Notification) {}
		return nil
	}
	c.BeforeClose = func(conn *pgx.Conn) { closeWithin(conn.PgConn(), o.Answer) }
	return pgxpool.NewWithConfig(context.Background(), c)
}

// closeWithin closes a connection, and waits at most d for a silent database. pgxpool alone would keep the connection's place for 15 s.
func closeWithin(c *pgconn.PgConn, d time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	_ = c.Close(ctx)
	select {
	case <-c.CleanupDone():
	case <-ctx.Done():
		_ = c.Conn().Close()
	}
}

// trimUntilClosed applies Options.IdleConnections, for which pgxpool has no setting. It returns when the log is closed.
func (l *Log) trimUntilClosed() {
	for tick := time.Tick(l.pool.Config().HealthCheckPeriod); ; {
		select {
		case <-l.closed:
			return
		case <-tick:
			trim(l.pool, l.opts)
		}
	}
}

// trim closes the idle connections that exceed Options.IdleConnections. It does not touch the others: a release would restart their
// idle time, and so postpone their ping.
func trim(p *pgxpool.Pool, o Options) {
	ctx, cancel := context.WithTimeout(context.Background(), o.Answer)
	defer cancel()
	for int(p.Stat().IdleConns()) > max(o.IdleConnections, 0) {
		c, err := p.Acquire(ctx)
		if err != nil {
			return
		}
		_ = c.Conn().Close(ctx)
		c.Release()
	}
}

// credentials holds the last usable connection settings. Each new connection parses the URL again, and rereads the
// certificate, password and service files. So these files may be rotated at any time. If a file is unusable, for example half
// written, its previous content stays in use.
type credentials struct {
	mu          sync.Mutex
	last        *pgconn.Config    // the last usable configuration
	certificate []tls.Certificate // the last readable certificate
	reminder    logging.Reminder
}

// connConfig returns the configuration for one connection.
func (l *Log) connConfig() *pgconn.Config {
	c := &l.credentials
	c.mu.Lock()
	defer c.mu.Unlock()
	fresh, _, err := l.opts.parse()
	if err == nil {
		l.configure(fresh)
		err = l.keepPassword(fresh)
		c.last = fresh
	}
	switch {
	case err == nil:
		c.reminder.Over()
	case c.reminder.Due(err.Error()):
		l.logger.Warn("the TLS or password files for the database cannot be used; their earlier content stays in use", "error", err)
	}
	return c.last.Copy()
}

// errNoPassword means that the password has disappeared from its file.
var errNoPassword = errors.New("the password is gone")

// keepPassword reads Options.PasswordFile, if set. If the password is now missing, the previous password stays in use.
func (l *Log) keepPassword(fresh *pgconn.Config) (err error) {
	if l.opts.PasswordFile != "" {
		fresh.Password, err = l.opts.password()
	}
	if last := l.credentials.last; fresh.Password == "" && last != nil && last.Password != "" {
		fresh.Password = last.Password
		if err == nil {
			err = errNoPassword
		}
	}
	return err
}

// keepCertificate caches the client certificate and puts it into cc.
// Without the cache, pgx would read the certificate's files at each handshake, and fail if they are unusable.
// The cache does not cover encrypted keys, or files that pgx finds through a service file or the home directory.
func (l *Log) keepCertificate(cc *pgconn.Config) {
	// The files may have become unusable since the URL was parsed. In that case, keep the cached certificate.
	if pair, err := tls.LoadX509KeyPair(l.opts.parameter("sslcert"), l.opts.parameter("sslkey")); err == nil {
		l.credentials.certificate = []tls.Certificate{pair}
	}
	if l.credentials.certificate == nil {
		return
	}
	configs := []*tls.Config{cc.TLSConfig}
	for _, f := range cc.Fallbacks {
		configs = append(configs, f.TLSConfig)
	}
	for _, c := range configs {
		if c != nil {
			c.Certificates = l.credentials.certificate
		}
	}
}

// parameter returns a libpq parameter from the URL, or else from the environment.
func (o Options) parameter(name string) string {
	if u, err := url.Parse(o.URL); err == nil && strings.HasPrefix(u.Scheme, "postgres") {
		if q := u.Query(); q.Has(name) {
			return q.Get(name)
		}
	} else if m := regexp.MustCompile(`(?:^|\s)` + name + `\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(\S*))`).FindStringSubmatch(o.URL); m != nil {
		return regexp.MustCompile(`\\(.)`).ReplaceAllString(m[1]+m[2], "$1")
	}
	return os.Getenv("PG" + strings.ToUpper(name))
}
