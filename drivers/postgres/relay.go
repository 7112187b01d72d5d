package postgres

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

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
