package postgres

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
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
