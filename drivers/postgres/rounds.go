package postgres

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// endSQL reads a log's end, by its primary key.
const endSQL = "SELECT position, batch FROM {schema}.log ORDER BY position DESC LIMIT 1"

// poll runs the rounds of the shared poll until ctx ends. Each round is one transaction for at most togetherLogs logs. So the poll's
// cost has a limit, and with more logs each is polled less often.
func (db *Database) poll(ctx context.Context, b *background) {
	defer db.polled.Store(nil)
	for o, last := db.own.opts, time.Now(); ; {
		every := o.PollAlone
		if b.listening.Load() {
			every = o.PollListening / 2
		}
		select {
		case <-ctx.Done():
			return
		case <-b.nudge:
		case <-time.After(every - time.Since(last)):
		}
		least := overdue // an extra round is only for the logs that cannot wait
		if time.Since(last) >= every {
			least, last = every/2, time.Now()
		}
		logs, running := db.due(least)
		if running == 0 || len(logs) == 0 && least == overdue {
			continue
		}
		if db.round(ctx, logs) != nil {
			continue // other calls that need the database report the outage
		}
		db.polled.Store(new(time.Now()))
		if len(logs) == togetherLogs && logs[len(logs)-1].age == overdue {
			wait.Nudge(b.nudge)
		}
	}
}

// dueLog is a log, and the time since its end was read.
type dueLog struct {
	*Log
	age time.Duration
}

// overdue is the age of a log that may have missed a notification.
const overdue = time.Duration(math.MaxInt64)

// due returns the logs for the next round, the oldest first, and the number of running logs.
func (db *Database) due(least time.Duration) (logs []dueLog, running int) {
	db.mu.Lock()
	for _, same := range db.channels {
		for _, l := range same {
			running++
			t := &l.tenancy
			age := time.Since(l.opened) - time.Duration(max(l.answeredAt.Load(), t.polledAt.Load()))
			if t.missed.Load() {
				age = overdue
			} else if t.suspect.Load() && age >= least {
				age += time.Minute
			}
			if age >= least && !t.pollsAlone.Load() {
				logs = append(logs, dueLog{l, age})
			}
		}
	}
	db.mu.Unlock()
	slices.SortFunc(logs, func(a, b dueLog) int { return cmp.Compare(b.age, a.age) })
	return logs[:min(len(logs), togetherLogs)], running
}

// round reads the ends of the logs, and the timeline.
func (db *Database) round(ctx context.Context, logs []dueLog) error {
	timeline := new(share)
	if _, known := db.epochs.current(); known {
		timeline.statements = []statement{{sql: stateSQL}}
	}
	var shares []*share
	for _, l := range logs {
		l.tenancy.missed.Store(false)
		shares = append(shares, &share{statements: []statement{{sql: l.q(endSQL)}}})
	}
	err := db.together(ctx, append(shares, timeline))
	for i, l := range logs {
		if err == nil {
			l.pollResult(shares[i])
		} else if l.age == overdue {
			l.tenancy.missed.Store(true)
		}
	}
	if db.own.doubtTimeline(cmp.Or(err, timeline.err)); err == nil && len(timeline.rows) > 0 {
		db.epochs.observe(string(timeline.rows[0][1]))
	}
	return err
}

// pollResult acts on the log's part of a round.
func (l *Log) pollResult(s *share) {
	defer contain.Catch(l.guard())
	t := &l.tenancy
	t.polledAt.Store(int64(time.Since(l.opened)))
	t.suspect.Store(false)
	var end drivers.End
	var cols columns
	if len(s.rows) > 0 {
		cols.row = s.rows[0]
		end.Position = cols.int8()
		end.Batch, _ = cols.uuid()
	}
	if s.err != nil || cols.bad {
		t.pollsAlone.Store(true)
	} else if l.cache.signal(end); l.cache.knownEnd() == end && !l.outage.lasts() {
		return
	}
	wait.Nudge(t.check) // the log has failed, has lost entries, or has just grown: its own ReadIndex finds out which
}

// follow takes the place of the listener and the poll of a log with its own connections. It returns when ctx ends.
func (l *Log) follow(ctx context.Context) {
	t := &l.tenancy
	l.db.subscribe(l)
	defer l.db.unsubscribe(l)
	for {
		select {
		case <-t.check:
		case <-ctx.Done():
			return
		}
		_, err := l.ReadIndex(ctx)
		if t.pollsAlone.Store(err != nil); err != nil {
			wait.Sleep(ctx, l.opts.PollListening)
			wait.Nudge(t.check)
		}
	}
}

// Polled lets a periodic check of a log in a Database do without a query. It returns the last known end of the log, and the time at which
// the database last answered the shared poll. That time grows old during an outage. Other servers may have appended meanwhile: only
// ReadIndex rules that out.
//
// The time is zero if the caller should call ReadIndex instead: if the log has its own connections, or if the poll has had to leave it
// out. A late poll is no such reason, because a query for each log would only add to the database's load.
func (l *Log) Polled() (end drivers.End, at time.Time) {
	if !l.sharesPoll() {
		return end, at
	}
	if polled := l.db.polled.Load(); polled != nil {
		return l.cache.knownEnd(), *polled
	}
	return end, at
}

// sharesPoll reports whether the shared poll speaks for the log. If a call is running, the log's table may be locked. The log then goes to
// the front of the poll, which finds that out.
func (l *Log) sharesPoll() bool {
	t := &l.tenancy
	if l.db == nil || !t.subscribed.Load() || t.pollsAlone.Load() || l.unresolved.Load() != 0 {
		return false
	}
	if len(l.appending) > 0 || len(t.places[laneQuick]) > 0 {
		t.suspect.Store(true)
	}
	return true
}

// pingListener is how often a Database tests its listening connection. A silent break would leave all logs with the slow poll.
const pingListener = 5 * time.Second

// subscribe makes the Database listen and poll for a log.
func (db *Database) subscribe(l *Log) {
	db.mu.Lock()
	defer db.mu.Unlock()
	l.tenancy.subscribed.Store(true)
	db.setChannel(l.channel(), append(slices.Clone(db.channels[l.channel()]), l))
}

func (db *Database) unsubscribe(l *Log) {
	db.mu.Lock()
	defer db.mu.Unlock()
	l.tenancy.subscribed.Store(false)
	db.setChannel(l.channel(), slices.DeleteFunc(slices.Clone(db.channels[l.channel()]), func(o *Log) bool { return o == l }))
}

// setChannel replaces the logs of a channel, and tells the listener. The caller must hold mu.
func (db *Database) setChannel(channel string, logs []*Log) {
	if db.channels[channel] = logs; len(logs) == 0 {
		delete(db.channels, channel)
	}
	if db.interrupt != nil {
		db.changed[channel] = struct{}{}
		db.interrupt()
	}
}

// deliver passes a notification to the logs of its channel.
func (db *Database) deliver(n *pgconn.Notification) {
	db.mu.Lock()
	logs := db.channels[n.Channel]
	db.mu.Unlock()
	for _, l := range logs {
		func() {
			defer contain.Catch(l.guard())
			l.notified(n.Payload, nil)
		}()
	}
}

// relay listens to the channels of the running logs, until the connection fails or ctx ends. The session must be private.
func (db *Database) relay(ctx context.Context, b *background, c *pgconn.PgConn) error {
	db.mu.Lock()
	db.changed, db.interrupt = make(map[string]struct{}), func() {}
	for channel := range db.channels {
		db.changed[channel] = struct{}{}
	}
	db.mu.Unlock()
	defer func() {
		db.mu.Lock()
		defer db.mu.Unlock()
		db.changed, db.interrupt = nil, nil
	}()
	for ctx.Err() == nil {
		if err := db.relayOnce(ctx, b, c); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// relayOnce applies the changes of the channels. It then receives notifications until the next change or ping.
func (db *Database) relayOnce(ctx context.Context, b *background, c *pgconn.PgConn) error {
	waiting, interrupt := context.WithTimeout(ctx, pingListener)
	defer interrupt()
	var sql strings.Builder // an empty query is the ping
	var added []*Log
	db.mu.Lock()
	for channel := range db.changed {
		if added = append(added, db.channels[channel]...); len(db.channels[channel]) == 0 {
			sql.WriteString("UN")
		}
		sql.WriteString("LISTEN " + pgclient.Quote(channel) + ";")
	}
	clear(db.changed)
	db.interrupt = interrupt
	db.mu.Unlock()

	answer, cancel := context.WithTimeout(ctx, db.own.opts.Answer)
	defer cancel()
	if err := run(answer, c, sql.String()); err != nil {
		return err
	}
	for _, l := range added {
		l.tenancy.missed.Store(true)
	}
	if len(added) > 0 {
		wait.Nudge(b.nudge)
	}
	for {
		if err := c.WaitForNotification(waiting); waiting.Err() != nil && !c.IsClosed() {
			return nil
		} else if err != nil {
			return err
		}
	}
}

// notifyAllSQL is like notifySQL, for lists of channels and payloads.
const notifyAllSQL = `SELECT set_config('synchronous_commit', 'off', true), count(pg_notify(c, p))
FROM ROWS FROM (unnest(string_to_array($1, ',')), unnest(string_to_array($2, ','))) AS n (c, p)`

// notify tells the other servers of a log's latest append, soon.
func (db *Database) notify(l *Log) {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.unsent == nil {
		if db.own.begin(context.Background()) != nil {
			return
		}
		db.unsent = make(map[*Log]struct{})
		go db.notifyAll()
	}
	db.unsent[l] = struct{}{}
}

// notifyAll sends the notifications of all logs in one statement, at most once per notifyEvery. It returns when none is left.
func (db *Database) notifyAll() {
	defer db.own.end()
	for ; ; time.Sleep(notifyEvery) {
		db.mu.Lock()
		logs := slices.Collect(maps.Keys(db.unsent))
		if clear(db.unsent); len(logs) == 0 {
			db.unsent = nil
		}
		db.mu.Unlock()
		if len(logs) == 0 {
			return
		}
		var channels, payloads []string
		for _, l := range logs {
			channels, payloads = append(channels, l.channel()), append(payloads, l.payload(l.cache.ownEnd()))
		}
		// Ignore the error. If a notification is lost, the other servers find the append by polling.
		_ = db.own.exchange(context.Background(), func(ctx context.Context, c *pgconn.PgConn) error {
			return query(ctx, c, statement{notifyAllSQL, []param{textParam(strings.Join(channels, ",")), textParam(strings.Join(payloads, ","))}}, nil)
		})
	}
}

// setPeers records whether other servers use the log. In a Database the poll is slow. So when the first one appears, the log tells it of
// its own end, and is polled for what the other has appended before it knew of this log.
func (l *Log) setPeers(has bool) {
	if had := l.hasPeers.Swap(has); l.db != nil && has && !had {
		l.db.notify(l)
		l.tenancy.missed.Store(true)
	}
}

// announcer sends the announcements of a Database's logs together. It keeps their order, so none can undo a later leave.
type announcer struct {
	hurry chan struct{}

	mu      sync.Mutex
	queue   []*announcement
	running bool
}

type announcement struct {
	share
	urgent bool // it does not wait for others
	done   chan struct{}
	failed error // the error of the whole transaction
}

// presence is what an announcement says, apart from the position.
type presence struct {
	id       uint64
	instance drivers.BatchID
	info     string
	leaving  bool
}

// announceTogether runs the statements of an announcement with those of other logs. If they had to be left out, ok is false, and the
// caller must run them alone. An announcement that only repeats the last one waits a moment for others.
func (l *Log) announceTogether(ctx context.Context, self drivers.Server, statements []statement) (alive []drivers.Server, ok bool, err error) {
	t, says := &l.tenancy, presence{self.ID, self.Instance, string(self.Info), self.Leaving}
	if t.announcesAlone.Load() {
		return nil, false, nil
	}
	last := t.announced.Swap(&says)
	a := &announcement{statements: statements, urgent: self.Leaving || last == nil || *last != says, done: make(chan struct{})}
	if err := l.db.enqueue(a); err != nil {
		return nil, true, err
	}
	select {
	case <-a.done:
	case <-ctx.Done():
		err = ctx.Err()
	case <-l.closed:
		err = drivers.ErrClosed
	}
	switch {
	case err != nil:
		if !self.Leaving { // a late leave is better than none
			l.db.announcer.withdraw(a)
		}
		return nil, true, err
	case a.failed != nil:
		return nil, true, a.failed
	case a.err != nil:
		return nil, false, nil
	}
	for _, row := range a.rows {
		s, err := decodeServer(row)
		if err != nil {
			return nil, true, err
		}
		alive = append(alive, s)
	}
	return alive, true, nil
}

func (db *Database) enqueue(a *announcement) error {
	q := &db.announcer
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.running {
		if err := db.own.begin(context.Background()); err != nil {
			return err
		}
		q.running = true
		go db.announceAll()
	}
	if q.queue = append(q.queue, a); a.urgent {
		wait.Nudge(q.hurry)
	}
	return nil
}

func (q *announcer) withdraw(a *announcement) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.queue = slices.DeleteFunc(q.queue, func(b *announcement) bool { return a == b })
}

// next takes the announcements for one transaction. If there are none, the caller must end.
func (q *announcer) next() []*announcement {
	q.mu.Lock()
	defer q.mu.Unlock()
	n := min(len(q.queue), togetherLogs)
	taken := slices.Clone(q.queue[:n])
	q.queue, q.running = slices.Delete(q.queue, 0, n), n > 0
	if len(q.queue) > 0 {
		wait.Nudge(q.hurry)
	}
	return taken
}

// announceAll sends announcements until the queue is empty.
func (db *Database) announceAll() {
	defer db.own.end()
	for {
		select {
		case <-time.After(db.own.opts.PollListening / 4):
		case <-db.announcer.hurry:
		case <-db.own.closed:
		}
		taken := db.announcer.next()
		if len(taken) == 0 {
			return
		}
		var shares []*share
		for _, a := range taken {
			shares = append(shares, &a.share)
		}
		err := db.together(context.Background(), shares)
		for _, a := range taken {
			a.failed = err
			close(a.done)
		}
	}
}
