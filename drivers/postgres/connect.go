package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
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
	r, _ := l.warnings.LoadOrStore(kind, new(reminder.Reminder))
	return r.(*reminder.Reminder).Due(text)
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
	reminder reminder.Reminder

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
