package postgres

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// notifyEvery is the minimum time between notifications. Each one covers all earlier appends.
	notifyEvery = 2 * time.Millisecond
	// echoWithin is how long the log waits for its own notification to come back.
	echoWithin = 3 * time.Second
	// listenAgain is the delay before LISTEN is retried, if the log's own notification did not come back.
	listenAgain = time.Minute
	// reconnect is the delay before a broken listening connection is replaced.
	reconnect = 250 * time.Millisecond
)

// Run listens for other servers' appends, and notifies those servers of this log's appends. Run also polls, in case notifications are
// lost or unavailable, and adds missing checksums. Run returns when ctx ends or the log is closed. On a read-only log, Run only waits for
// ctx to end. In a Database, the listening and polling are done by Database.Run.
func (l *Log) Run(ctx context.Context) error {
	if l.opts.ReadOnly {
		<-ctx.Done()
		return nil
	}
	running, cancel := context.WithCancel(ctx)
	b := background{log: l, nudge: make(chan struct{}, 1)}
	var wg sync.WaitGroup
	if l.db != nil {
		wg.Go(func() { defer contain.Catch(ctx); l.follow(running) })
	} else {
		wg.Go(func() { b.listen(running) })
		wg.Go(func() { b.poll(running) })
		wg.Go(func() { b.notify(running) })
	}
	wg.Go(func() { defer contain.Catch(ctx); l.maintain(running) })
	select {
	case <-l.closed:
	case <-ctx.Done():
	}
	cancel()
	wg.Wait()
	return nil
}

// background is the state that Run's goroutines share.
type background struct {
	log       *Log
	listening atomic.Bool
	nudge     chan struct{} // tells background.poll that the field "listening" has changed
}

// channel returns the channel name for LISTEN and NOTIFY.
func (l *Log) channel() string { return "keelson_" + l.opts.Name }

// listen keeps a listening connection open until ctx ends.
func (b *background) listen(ctx context.Context) {
	l := b.log
	logged := false
	for ctx.Err() == nil {
		err := b.listenOnce(ctx)
		b.set(false)
		pause := reconnect
		if errors.Is(err, errNoEcho) {
			if !logged {
				l.logger.Info("the database's notifications do not arrive, as is usual behind a pooler in transaction mode; polling instead", "every", l.opts.PollAlone)
			}
			logged, pause = true, listenAgain
		}
		wait.Sleep(ctx, pause)
	}
}

// set records whether notifications arrive.
func (b *background) set(listening bool) {
	b.log.privateSessions.Store(listening)
	if b.listening.Swap(listening) != listening {
		wait.Nudge(b.nudge)
	}
}

// errNoEcho means that the log's own notification did not come back.
var errNoEcho = errors.New("no notification arrives")

// listenOnce listens on one connection until it fails.
func (b *background) listenOnce(ctx context.Context) error {
	l := b.log
	cc := l.connConfig()
	echo := make(chan struct{}, 1)
	cc.OnNotification = func(_ *pgconn.PgConn, n *pgconn.Notification) {
		if l.db != nil && n.Channel != l.channel() {
			l.db.deliver(n)
		} else {
			l.notified(n.Payload, echo)
		}
	}
	cctx, cancel := context.WithTimeout(ctx, l.opts.Answer)
	defer cancel()
	pc, err := pgconn.ConnectConfig(markConnecting(cctx), cc)
	if err != nil {
		return err
	}
	defer pc.Close(context.Background())
	if err := run(cctx, pc, "LISTEN "+pgclient.Quote(l.channel())); err != nil {
		return err
	}
	if err := l.sendNotification(ctx); err != nil {
		return err
	}
	deadline := time.Now().Add(echoWithin)
	for {
		wctx, cancel := ctx, func() {}
		if !b.listening.Load() {
			wctx, cancel = context.WithDeadline(ctx, deadline)
		}
		err := pc.WaitForNotification(wctx)
		cancel()
		select {
		case <-echo:
			if !b.listening.Load() {
				// The session is not shared and may be idle for a long time, so turn off its timeouts.
				if err := run(cctx, pc, tuneSessionSQL); err != nil {
					return err
				}
				b.set(true)
				l.logger.Info("listening to the database's notifications", "channel", l.channel())
				if l.db != nil {
					return l.db.relay(ctx, b, pc)
				}
			}
		default:
		}
		if err != nil {
			if !b.listening.Load() && ctx.Err() == nil && wctx.Err() != nil {
				return errNoEcho
			}
			return err
		}
	}
}

// payload encodes a notification. It holds this process's ID, and the log's end after this process's last append.
func (l *Log) payload(end drivers.End) string {
	return fmt.Sprintf("%x %d %x", l.self, end.Position, end.Batch)
}

// notified handles a notification. It ignores payloads that this version cannot parse.
func (l *Log) notified(payload string, echo chan<- struct{}) {
	parts := strings.Split(payload, " ")
	if len(parts) != 3 || len(parts[2]) != hex.EncodedLen(len(drivers.BatchID{})) {
		return
	}
	var end drivers.End
	var err error
	if end.Position, err = strconv.ParseInt(parts[1], 10, 64); err != nil {
		return
	}
	if _, err := hex.Decode(end.Batch[:], []byte(parts[2])); err != nil {
		return
	}
	if parts[0] == hex.EncodeToString(l.self[:]) {
		wait.Nudge(echo)
		return
	}
	l.setPeers(true)
	l.cache.signal(end)
}

// notifySQL sends a notification, and commits without waiting for the disk. Committing a NOTIFY takes a lock that is global to the
// Postgres instance. The append must not hold that lock, so notifySQL runs after the append, in a separate transaction.
const notifySQL = "SELECT set_config('synchronous_commit', 'off', true), pg_notify($1, $2)"

// sendNotification announces this log's latest append.
func (l *Log) sendNotification(ctx context.Context) error {
	end := l.cache.ownEnd()
	return l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{notifySQL, []param{textParam(l.channel()), textParam(l.payload(end))}}, nil)
	})
}

// notify sends a notification after appends, at most once per notifyEvery.
func (b *background) notify(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-b.log.appended:
		}
		// Ignore the error. If the notification is lost, the other servers find the append by polling.
		_ = b.log.sendNotification(ctx)
		wait.Sleep(ctx, notifyEvery)
	}
}

// sinceAnswer returns the time since the last headQuery returned.
func (l *Log) sinceAnswer() time.Duration {
	return time.Since(l.opened) - time.Duration(l.answeredAt.Load())
}

// poll reads the log's end once per poll interval. Whenever another caller reads the log's end, poll restarts its wait.
func (b *background) poll(ctx context.Context) {
	l := b.log
	for {
		every := l.opts.PollAlone
		if b.listening.Load() {
			every = l.opts.PollListening
		}
		select {
		case <-ctx.Done():
			return
		case <-b.nudge:
			// Listening has just started or stopped. Read the log's end, to find appends for which no notification arrived.
			_, _ = l.ReadIndex(ctx)
			continue
		case <-time.After(every - l.sinceAnswer()):
		}
		if l.sinceAnswer() < every {
			continue
		}
		if _, err := l.ReadIndex(ctx); err != nil {
			wait.Sleep(ctx, every) // ignore the error: other calls that need the database report the outage
		}
	}
}

// Moved implements drivers.Shared.
func (l *Log) Moved(ctx context.Context, than drivers.End) error {
	for {
		if err := l.usable(ctx); err != nil {
			return err
		}
		moved, changed := l.cache.moved(than)
		if moved {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
		case <-l.closed:
		}
	}
}

const (
	// announceSQL records that a server is alive. If a new process announces itself with the same server ID, the start time in the
	// column "since" is reset.
	announceSQL = `INSERT INTO {schema}.servers AS s (id, instance, info, position, since, seen)
VALUES ($1, $2, $3, $4, clock_timestamp(), clock_timestamp())
ON CONFLICT (id) DO UPDATE SET instance = excluded.instance, info = excluded.info, position = excluded.position,
	since = CASE WHEN s.instance = excluded.instance THEN s.since ELSE excluded.since END, seen = excluded.seen`

	// unlessTakenSQL is added to announceSQL. A row is then replaced only by its own process, after $5 ms without an announcement, or if
	// its process is $6.
	unlessTakenSQL = `
WHERE s.instance = excluded.instance OR s.seen <= clock_timestamp() - $5 * interval '1 millisecond' OR s.instance = $6`

	// leaveSQL removes the row of a server that is stopping, and the rows of servers not seen for a day. It scans the table, which is
	// small.
	leaveSQL = `DELETE FROM {schema}.servers WHERE id = $1 AND instance = $2 OR seen < clock_timestamp() - interval '1 day'`

	aliveSQL = `SELECT id, instance, info, position FROM {schema}.servers
WHERE seen > clock_timestamp() - $1 * interval '1 millisecond' ORDER BY since, id`

	// asyncCommitSQL skips the wait for the disk, so a power loss may undo the transaction.
	asyncCommitSQL = `SELECT set_config('synchronous_commit', 'off', true)`
)

// Announce implements drivers.Shared, in one round trip.
func (l *Log) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return l.announce(ctx, self, "")
}

// Claim is like Announce, but does not replace another live process with the same ID. The result then lists that process instead of
// self. The exception is the process with the Instance "ended": the caller knows that it has ended.
func (l *Log) Claim(ctx context.Context, self drivers.Server, ended drivers.BatchID) ([]drivers.Server, error) {
	return l.announce(ctx, self, unlessTakenSQL, int8Param(drivers.PresenceTTL.Milliseconds()), uuidParam(ended))
}

// announce runs announceSQL with a condition, whose parameters begin at $5.
func (l *Log) announce(ctx context.Context, self drivers.Server, condition string, params ...param) ([]drivers.Server, error) {
	if err := l.begin(ctx); err != nil {
		return nil, fmt.Errorf("announce: %w", err)
	}
	defer l.end()
	if l.opts.ReadOnly {
		return nil, fmt.Errorf("announce: %w: the log was opened for inspection", drivers.ErrReadOnly)
	}
	change := statement{l.q(announceSQL + condition), append([]param{
		int8Param(int64(self.ID)), uuidParam(self.Instance), byteaParam(self.Info), int8Param(self.Position),
	}, params...)}
	if self.Leaving {
		change = statement{l.q(leaveSQL), []param{int8Param(int64(self.ID)), uuidParam(self.Instance)}}
	}
	list := statement{l.q(aliveSQL), []param{int8Param(drivers.PresenceTTL.Milliseconds())}}
	var alive []drivers.Server
	var sent bool
	var err error
	if l.db != nil {
		alive, sent, err = l.announceTogether(ctx, self, []statement{change, list})
	}
	if !sent {
		alive, err = l.announceAlone(ctx, change, list)
		l.tenancy.announcesAlone.Store(err != nil)
	}
	if err != nil {
		return nil, fmt.Errorf("announce: %w", classify(err))
	}
	l.setPeers(len(alive) > 1 || len(alive) == 1 && alive[0].ID != self.ID)
	return alive, nil
}

// announceAlone runs the statements of an announcement in a transaction of their own.
func (l *Log) announceAlone(ctx context.Context, change, list statement) (alive []drivers.Server, err error) {
	err = l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		alive = nil
		_, err := pipeline(ctx, c, []statement{{sql: beginUpkeepSQL}, {sql: asyncCommitSQL}, change, list, {sql: commitSQL}}, func(i int, row [][]byte) error {
			if i != 3 {
				return nil
			}
			s, err := decodeServer(row)
			alive = append(alive, s)
			return err
		})
		return err
	})
	return alive, err
}

// decodeServer decodes a row of aliveSQL.
func decodeServer(row [][]byte) (drivers.Server, error) {
	cols := columns{row: row}
	s := drivers.Server{ID: uint64(cols.int8())}
	s.Instance, _ = cols.uuid()
	s.Info, s.Position = cols.bytes(), cols.int8()
	return s, cols.err("servers")
}
