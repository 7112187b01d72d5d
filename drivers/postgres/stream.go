package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

// This file implements drivers.Pipeliner. See DESIGN.md, "Several appends in flight".
//
// The appends that are in flight use one session. Each is a transaction of its own, with the same lock, checks and fence as a single
// append. Their responses are read in order. After a response that was not read to its end, the connection is closed, and all later
// outcomes are unknown. Behind a pooler an append is sent only after the previous one has its outcome.

var _ drivers.Pipeliner = (*Log)(nil)

// A stream drains after streamTime, so that the pool can replace its connection.
const streamTime = 10 * time.Second

// stream is the connection of the appends that are in flight. It holds Log.appending, and ends with the last of them.
//
// pgconn cannot send while it waits for a result. So Submit writes to the socket itself. Only the oldest append uses pgconn.
type stream struct {
	log       *Log
	conn      *conn
	socket    net.Conn
	pooled    bool // the connection may pass through a pooler
	until     time.Time
	session   *prepared
	sizeClass int
	names     map[string]string // the prepared statements, by their SQL

	last     chan struct{} // closed when the newest append has its outcome; only Submit uses the field
	answered time.Time     // when the last outcome was read

	// Log.streaming guards these fields.
	pending []time.Time // when each append without an outcome began
	failure error       // the first one
}

// streaming holds a log's stream.
type streaming struct {
	sync.Mutex
	current *stream // nil while nothing is in flight
}

func (l *Log) currentStream() *stream {
	l.streaming.Lock()
	defer l.streaming.Unlock()
	return l.streaming.current
}

// Window implements drivers.Pipeliner. The logs of a Database take turns with single appends while connections are scarce.
func (l *Log) Window() drivers.Window {
	if !l.direct.Load() || !l.privateSessions.Load() {
		l.adviseDirect()
		return drivers.Window{Depth: 1} // see Log.submit
	}
	l.heldBack.Store(0)
	s := l.currentStream()
	mustDrain := s != nil && (s.pooled || s.expired())
	if mustDrain || l.db != nil && l.db.lanes.crowded(laneWrites) {
		return drivers.Window{Depth: 1}
	}
	return l.pace.SerialAppends(l.oldestInFlight())
}

// oldestInFlight returns the age of the oldest append without an outcome, or 0.
func (l *Log) oldestInFlight() time.Duration {
	l.streaming.Lock()
	defer l.streaming.Unlock()
	if s := l.streaming.current; s != nil {
		return time.Since(s.pending[0])
	}
	return 0
}

// adviceAfter is how many batches in a row a pooler must have kept from overlapping. Fewer prove nothing: after a start or a failover,
// the log needs some time to recognize a direct connection, and to measure the database's disk.
const adviceAfter = 1000

// adviseDirect counts such a batch, and warns once.
func (l *Log) adviseDirect() {
	if l.pace.Appends().Depth < 2 {
		l.heldBack.Store(0)
		return
	}
	if l.heldBack.Add(1) < adviceAfter || l.advisedDirect.Swap(true) {
		return
	}
	l.logger.Warn("each write waits for the batch before it, because the database is behind a pooler or its notifications do not arrive; "+
		"a direct connection saves up to one round trip", "round_trip", l.pace.Distance())
}

// expired reports whether the stream should end, so that its connection is set up again.
func (s *stream) expired() bool { return time.Now().After(s.until) || s.sizeClass != s.log.sizeClass() }

// Submit implements drivers.Pipeliner.
func (l *Log) Submit(ctx context.Context, after drivers.End, batch *drivers.Batch) func() error {
	outcome, err := l.submit(ctx, &appender{log: l, after: after, batch: batch, parts: parts(batch.Entries)})
	return func() error {
		if err == nil {
			err = outcome()
		}
		if err != nil {
			return fmt.Errorf("append after %d: %w", after.Position, classify(err))
		}
		return nil
	}
}

func (l *Log) submit(ctx context.Context, a *appender) (outcome func() error, _ error) {
	if err := cmp.Or(a.batch.Validate(), l.writable(ctx)); err != nil {
		return nil, err
	}
	if !a.possible() {
		return nil, drivers.ErrConflict
	}
	s, err := l.joinStream(ctx)
	if err != nil {
		return nil, err
	}
	if s.pooled && s.last != nil {
		// If a client disconnects after a transaction, pgbouncer 1.18 reuses its session, in any pool mode. The next client would get
		// the responses that are still to come.
		<-s.last
	}
	ctx = context.WithoutCancel(ctx)
	sent := time.Now()
	s.send(ctx, a)
	earlier, done := s.last, make(chan struct{})
	s.last = done
	return func() (err error) {
		defer close(done)
		if earlier != nil {
			<-earlier
		}
		defer func() { s.leave(err) }()
		if err = s.receive(ctx, a); err == nil {
			l.pace.Work(min(time.Since(sent)-l.pace.Distance(), time.Since(s.answered)))
			s.answered = time.Now()
			l.committed(a.end())
		}
		return err
	}, nil
}

// joinStream counts an append in the stream, and opens the stream if there is none.
func (l *Log) joinStream(ctx context.Context) (*stream, error) {
	l.streaming.Lock()
	if s := l.streaming.current; s != nil {
		defer l.streaming.Unlock()
		if s.failure != nil {
			return nil, fmt.Errorf("%w: an earlier append has failed", errRefused)
		}
		s.pending = append(s.pending, time.Now())
		if l.db != nil {
			l.tenancy.countCall() // the next stream prepares its statements if the log is busy
		}
		return s, nil
	}
	l.streaming.Unlock()
	s, err := l.openStream(ctx)
	l.streaming.Lock()
	defer l.streaming.Unlock()
	l.streaming.current = s
	return s, err
}

func (l *Log) openStream(ctx context.Context) (_ *stream, err error) {
	if err := l.begin(ctx); err != nil {
		return nil, err
	}
	if err := l.take(ctx, l.appending); err != nil {
		l.end()
		return nil, err
	}
	s := &stream{log: l, pending: []time.Time{time.Now()}}
	if s.conn, err = l.acquire(ctx, laneWrites); err != nil {
		<-l.appending
		l.end()
		return nil, err
	}
	if s.failure = s.setUp(ctx); s.failure != nil {
		s.close()
		return nil, s.failure
	}
	return s, nil
}

// setUp does everything that needs a round trip of its own.
func (s *stream) setUp(ctx context.Context) (err error) {
	l, c := s.log, s.conn.pg()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.opts.Answer)
	defer cancel()
	s.sizeClass = l.sizeClass()
	l.setUpSession(ctx, s.conn)
	takeWarning(c)
	s.socket = c.Conn()
	s.session = sessionOf(c)
	s.until = time.Now().Add(streamTime)
	s.pooled = !s.session.direct
	s.names = make(map[string]string)
	empty := appender{log: l, batch: new(drivers.Batch), parts: parts(nil)}
	for _, st := range s.body(&empty) {
		_, oids := st.split()
		if s.names[st.sql], err = prepare(ctx, c, &st, oids); err != nil {
			return err
		}
	}
	return nil
}

// body returns an append's statements between BEGIN and COMMIT. If its first INSERT adds no row, neither do the others: each of them
// expects the log to end inside a batch, and no other transaction's rows can look like that.
func (s *stream) body(a *appender) []statement {
	statements := []statement{{sql: s.session.tuneWrite()}, {sql: s.log.sql.lock}}
	fence := s.log.fence.Load()
	for i := range a.parts {
		statements = append(statements, a.insert(i, fence))
	}
	return statements
}

// send writes an append's transaction. After an error it closes the socket, and stream.receive then fails.
func (s *stream) send(ctx context.Context, a *appender) {
	out := pgproto3.NewFrontend(nil, s.socket)
	for _, st := range slices.Concat([]statement{{sql: beginSQL}}, s.body(a), []statement{{sql: commitSQL}}) {
		values, oids := st.split()
		name := s.names[st.sql]
		if name == "" {
			out.SendParse(&pgproto3.Parse{Query: pgclient.Route(st.sql), ParameterOIDs: oids})
		}
		out.SendBind(&pgproto3.Bind{PreparedStatement: name, ParameterFormatCodes: binaryFormat, Parameters: values})
		out.SendExecute(new(pgproto3.Execute))
	}
	out.SendSync(new(pgproto3.Sync))

	ctx, cancel := context.WithTimeout(ctx, a.timeout())
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = s.socket.Close() })()
	defer s.log.watchLockHolderIn(ctx, s.session)() // the database reads nothing while it waits for the lock
	if out.Flush() != nil {
		_ = s.socket.Close()
	}
}

// timeout returns the time limit of the append: Options.Answer for each of its parts.
func (a *appender) timeout() time.Duration { return a.log.opts.Answer * time.Duration(len(a.parts)) }

// receive reads the outcome of the oldest append.
func (s *stream) receive(ctx context.Context, a *appender) error {
	l, c := s.log, s.conn.pg()
	ctx, cancel := context.WithTimeout(ctx, a.timeout())
	defer cancel()
	defer l.watchLockHolder(ctx, c)()
	inserted, err := readTransaction(ctx, c)
	warning := takeWarning(c)
	switch {
	case aborted(err):
		return a.failed(err, 0)
	case err != nil:
		// The next append must not take the rest of this response for its own.
		_ = s.socket.Close()
		_ = c.Close(ctx)
		return l.markUncertain(err)
	case inserted == 0:
		return drivers.ErrConflict
	case inserted != int64(len(a.batch.Entries)):
		return l.markUncertain(fmt.Errorf("%d rows of %d were inserted", inserted, len(a.batch.Entries)))
	case warning != "":
		return l.markUncertain(fmt.Errorf("warning from the database: %s", warning))
	}
	return nil
}

var errNoCommit = errors.New("the database has neither committed nor reported an error")

// readTransaction reads the responses up to the next Sync. The error is nil only if the transaction has committed.
func readTransaction(ctx context.Context, c *pgconn.PgConn) (inserted int64, _ error) {
	outcome := errNoCommit
	for {
		message, err := c.ReceiveMessage(ctx)
		if err != nil {
			return 0, err
		}
		switch m := message.(type) {
		case *pgproto3.CommandComplete:
			if tag := pgconn.NewCommandTag(string(m.CommandTag)); tag.Insert() {
				inserted += tag.RowsAffected()
			} else if tag.String() == commitSQL {
				outcome = nil
			}
		case *pgproto3.ErrorResponse:
			failure := pgconn.ErrorResponseToPgError(m)
			if outcome == nil {
				return 0, fmt.Errorf("after the commit: %v", failure) // this must not count as aborted
			}
			if outcome = failure; !aborted(failure) {
				return 0, failure
			}
		case *pgproto3.ReadyForQuery:
			return inserted, outcome
		}
	}
}

// leave takes an append's outcome. The last append closes the stream.
func (s *stream) leave(err error) {
	all := &s.log.streaming
	all.Lock()
	s.failure = cmp.Or(s.failure, err)
	s.pending = s.pending[1:]
	empty := len(s.pending) == 0
	if empty {
		all.current = nil
	}
	all.Unlock()
	if empty {
		s.close()
	}
}

func (s *stream) close() {
	l := s.log
	l.recordResult(s.conn.pg(), s.failure)
	<-l.appending
	release := func() {
		defer l.end()
		l.abandon(s.conn)
	}
	if inTransaction(s.conn.pg()) {
		go release() // the rollback takes a round trip, and the transaction holds no lock
	} else {
		release()
	}
}
