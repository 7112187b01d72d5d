package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// tap is a dialer that counts the connections, and records the round trips.
type tap struct {
	mu     sync.Mutex
	dialed int
	sent   [][]byte
}

func (p *tap) dial(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.dialed++
	return tapped{c, p}, nil
}

type tapped struct {
	net.Conn
	tap *tap
}

func (c tapped) Write(b []byte) (int, error) {
	c.tap.mu.Lock()
	c.tap.sent = append(c.tap.sent, bytes.Clone(b))
	c.tap.mu.Unlock()
	return c.Conn.Write(b)
}

func (p *tap) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sent = nil
}

// count returns how many round trips since the last reset contain the text.
func (p *tap) count(text string) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.sent {
		if bytes.Contains(b, []byte(text)) {
			n++
		}
	}
	return n
}

// each calls fn for all logs at once.
func each(t *testing.T, logs []*running, fn func(l *running) error) {
	t.Helper()
	var g errgroup.Group
	for _, l := range logs {
		g.Go(func() error { return fn(l) })
	}
	assert.OK(t, g.Wait())
}

func announce(ctx context.Context, l drivers.Shared, id byte) error {
	_, err := l.Announce(ctx, drivers.Server{ID: uint64(id), Instance: drivers.BatchID{id}})
	return err
}

// announceAtOnce announces the logs, and lets no transaction for them begin before all have asked.
func announceAtOnce(t *testing.T, db *Database, logs []*running) []error {
	t.Helper()
	q := &db.announcer
	await.Until(t, "the announcer's rest", func() bool {
		q.mu.Lock()
		defer q.mu.Unlock()
		rests := !q.running
		q.running = true // keep it from starting
		return rests
	})
	errs := make([]error, len(logs))
	var wg sync.WaitGroup
	for i, l := range logs {
		wg.Go(func() { errs[i] = announce(t.Context(), l, 1) })
	}
	await.Until(t, "all announcements", func() bool {
		q.mu.Lock()
		defer q.mu.Unlock()
		return len(q.queue) == len(logs)
	})
	assert.OK(t, db.own.begin(t.Context()))
	go db.announceAll()
	wg.Wait()
	return errs
}

// Many logs need few connections, transactions and prepared statements, and a closed log needs none.
func TestManyLogs(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const n, connections = 200, 14
	o, ctx, wire := place(t), t.Context(), new(tap)
	o.URL = pg.Database(t, sharedServer(t), o.Name)
	o.dial, o.Connections, o.PollListening, o.Answer = wire.dial, connections, 100*time.Millisecond, time.Minute
	db := host(t, o)
	await.Until(t, "notifications", db.privateSessions.Load)
	var logs []*running
	for i := range n {
		logs = append(logs, open(t, Options{Database: db, Name: fmt.Sprintf("s%d", i)}))
	}
	each(t, logs, func(l *running) error { return l.Append(ctx, drivers.End{}, batch(1)) })

	wire.reset()
	assert.OK(t, errors.Join(announceAtOnce(t, db, logs)...))
	assert.Equal(t, wire.count(".servers"), n/togetherLogs)

	for _, l := range logs {
		await.Until(t, "the first poll", func() bool { return l.tenancy.polledAt.Load() > 0 && !l.tenancy.pollsAlone.Load() })
	}
	last := logs[n-1]
	assert.OK(t, last.Close())
	awaitRounds := func(rounds int) {
		wire.reset()
		await.Until(t, "the poll", func() bool { return wire.count("pg_walfile_name") >= rounds })
	}
	awaitRounds(2)
	awaitRounds(3 * n / togetherLogs)
	assert.Equal(t, wire.count(last.quoted), 0)
	for _, l := range logs[:n-1] {
		if wire.count(l.quoted+".log") == 0 {
			t.Errorf("%s was not polled", l.quoted)
		}
	}
	if alone := wire.count(".head"); alone > n/4 { // a log that was polled during its append reads its end once
		t.Errorf("idle logs have sent %d queries of their own", alone)
	}
	await.Until(t, "Polled", func() bool {
		end, at := logs[0].Polled()
		return end.Position == 1 && !at.IsZero()
	})

	// While the poll is late, no log asks for itself.
	var rounds [2]ticket
	for i := range rounds {
		var err error
		rounds[i], err = db.own.enter(ctx, laneRounds)
		assert.OK(t, err)
	}
	db.polled.Store(new(time.Now().Add(-time.Hour)))
	wire.reset()
	if _, at := logs[0].Polled(); at.IsZero() || logs[0].Locked(ctx) || wire.count("pg_locks") > 0 {
		t.Error("a log asks for itself because the poll is late")
	}
	for i := range rounds {
		rounds[i].leave()
	}

	for _, l := range logs[:n-1] { // pretend that each log is long and busy
		l.tenancy.mu.Lock()
		l.tenancy.busyUntil = time.Now().Add(time.Hour)
		l.tenancy.mu.Unlock()
		l.cache.signal(drivers.End{Position: largeLog})
		assert.OK(t, l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			if err := query(ctx, c, l.checkStatement(drivers.End{}), nil); err != nil {
				return err
			}
			row, err := queryRow(ctx, c, "SELECT count(*)::text FROM pg_prepared_statements")
			if err != nil {
				return err
			}
			if got, _ := strconv.Atoi(row[0]); got > mostPrepared {
				return fmt.Errorf("a session has %d prepared statements", got)
			}
			return nil
		}))
	}
	if wire.count("DEALLOCATE ALL") == 0 {
		t.Error("no session has made room for new prepared statements")
	}
	wire.mu.Lock()
	defer wire.mu.Unlock()
	if wire.dialed > connections {
		t.Errorf("%d connections were opened, want at most %d", wire.dialed, connections)
	}
}

// A log has two places in a lane, and every lane has a connection whatever the others take.
func TestLanes(t *testing.T) {
	for _, n := range []int{leastShared, defaultShared, 100} {
		db := &Database{lanes: newLanes(n - 1)}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		// fill takes places until none is left. With an ended context, enter fails at random, so it tries often.
		fill := func(in lane, logs int) (places int) {
			for range logs {
				l := newLog(Options{Database: db, Connections: n})
				for range 500 {
					if _, err := l.enter(ended, in); err == nil {
						places++
					}
				}
			}
			return places
		}
		total := fill(laneReads, 1)
		assert.Equal(t, total, min(2, 1+n-leastShared))
		for k := laneCount - 1; k >= 0; k-- {
			total += fill(k, n/4)
			if len(db.lanes.reserved[k]) == 0 {
				t.Errorf("%d connections: lane %d got none", n, k)
			}
		}
		assert.Equal(t, total, n-1)
	}
}

// Writers that wait for the locks of a stopped host leave the lane to the others, and cannot starve the probe that frees them.
func TestLockedNeighbours(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	o, ctx := place(t), t.Context()
	o.Connections, o.Patience = leastShared, time.Minute
	db := host(t, o)
	quiet := open(t, Options{Database: db, Name: o.Name})
	connect := func(sql string) *pgconn.PgConn {
		c, err := pgconn.Connect(ctx, o.URL)
		assert.OK(t, err)
		t.Cleanup(func() { _ = c.Close(context.Background()) })
		assert.OK(t, run(ctx, c, sql))
		return c
	}
	// The holders first wait for the gate. So they do not count as stopped yet.
	const gateSQL = "SELECT pg_advisory_lock_shared(7)"
	gate := connect("SELECT pg_advisory_lock(7)")
	var holders sync.WaitGroup
	var writers errgroup.Group
	var locked []*running
	for i := range 3 {
		l := open(t, Options{Database: db, Name: place(t).Name})
		locked = append(locked, l)
		holder := connect(l.q("BEGIN; SELECT FROM {schema}.head FOR UPDATE"))
		holders.Go(func() { _ = run(ctx, holder, gateSQL) })
		writers.Go(func() error {
			if i == 0 {
				turn, err := l.Hold(ctx)
				if err != nil {
					return err
				}
				turn.Release()
			}
			return l.Append(ctx, drivers.End{}, batch(1))
		})
	}
	for _, l := range locked {
		await.Until(t, "the move to the lane for waits", func() bool { return len(l.tenancy.places[laneWaits]) == 1 })
	}
	assert.Equal(t, len(db.lanes.all[laneWrites]), 0)
	put(t, quiet, 1)
	assert.OK(t, announce(ctx, quiet, 1))
	assert.OK(t, run(ctx, gate, "SELECT pg_advisory_unlock(7)"))
	holders.Wait()
	assert.OK(t, writers.Wait())
}

// A dropped schema and a locked table concern only their own logs, also behind a pooler.
func TestBrokenNeighbours(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	s, ctx := sharedServer(t), t.Context()
	bouncer, err := pg.StartBouncer(ctx, s, pg.BouncerOptions{PoolMode: "transaction"})
	assert.OK(t, err)
	t.Cleanup(func() { _ = bouncer.Close() })
	for _, url := range []string{s.URL("postgres"), bouncer.URL("postgres")} {
		o := place(t)
		plain := idle(t, o) // it sends no notifications
		o.URL = url
		db := host(t, o)
		dropped, locked := open(t, Options{Database: db, Name: place(t).Name}), open(t, Options{Database: db, Name: place(t).Name})
		intact := open(t, Options{Database: db, Name: o.Name, MustExist: true})
		epoch := intact.Epoch()
		assert.OK(t, db.Drop(ctx, dropped.opts.Name))
		c, err := pgconn.Connect(ctx, s.URL("postgres"))
		assert.OK(t, err)
		t.Cleanup(func() { _ = c.Close(context.Background()) })
		assert.OK(t, run(ctx, c, locked.q("BEGIN; LOCK TABLE {schema}.log")))

		for _, l := range []*running{dropped, locked} {
			await.Until(t, "the log's own poll", l.tenancy.pollsAlone.Load)
		}
		if _, at := dropped.Polled(); !at.IsZero() {
			t.Error("Polled vouches for a dropped log")
		}
		errs := announceAtOnce(t, db, []*running{dropped, intact})
		assert.Equal(t, code(errs[0]), codeUndefinedTable)
		assert.OK(t, errs[1])
		put(t, plain, 1)
		assert.OK(t, intact.Moved(await.Context(t), drivers.End{}))
		put(t, intact, 2)
		assert.Equal(t, intact.Epoch(), epoch)

		assert.Equal(t, locked.Locked(ctx), true)
		assert.OK(t, run(ctx, c, "ROLLBACK"))
		await.Until(t, "the return to the shared poll", func() bool { _, at := locked.Polled(); return !at.IsZero() })
	}
}

// A host and a plain server notify each other and list each other. The host listens again after it has lost its connections.
func TestHostBesidePlainServer(t *testing.T) {
	t.Parallel()
	proxy, err := pg.StartProxy(sharedServer(t))
	assert.OK(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	o, ctx := place(t), await.Context(t)
	o.PollListening, o.PollAlone = time.Hour, time.Hour
	plain := open(t, o)
	// The host greets a new peer only once. So the plain server must listen, and must have found itself alone, before the host starts.
	await.Until(t, "the plain server's notifications", plain.privateSessions.Load)
	assert.OK(t, announce(ctx, plain, 1))
	o.URL = proxy.URL("postgres")
	db := host(t, o)
	hosted := open(t, Options{Database: db, Name: o.Name, MustExist: true})
	await.Until(t, "the host's notifications", db.privateSessions.Load)
	assert.OK(t, announce(ctx, hosted, 2))
	await.Until(t, "the host's greeting", plain.hasPeers.Load)

	var at drivers.End
	pass := func(from, to *running, id byte) {
		t.Helper()
		before := at
		at = put(t, from, id)
		assert.OK(t, to.Moved(ctx, before))
	}
	pass(plain, hosted, 1)
	pass(hosted, plain, 2)
	pass(plain, hosted, 3)
	proxy.Cut()
	db.pool.Reset()
	pass(plain, hosted, 4)
	pass(plain, hosted, 5)

	alive, err := hosted.Announce(ctx, drivers.Server{ID: 2, Instance: drivers.BatchID{2}, Leaving: true})
	assert.OK(t, err)
	for _, s := range alive {
		assert.Equal(t, s.ID, 1)
	}
}

// A slow Load ends its snapshot. It still returns that snapshot's entries, or fails.
func TestSlowLoad(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const n = 3 * sliceRows
	o, ctx := place(t), t.Context()
	o.snapshotTime = time.Nanosecond
	db := host(t, o)
	for name, c := range map[string]struct {
		meanwhile func(l *Log) error
		want      error
	}{
		"a scrub of what was read": {func(l *Log) error { return l.Scrub(ctx, []int64{2}) }, nil},
		"a scrub of what is left":  {func(l *Log) error { return l.Scrub(ctx, []int64{2, n - 5}) }, drivers.ErrScrubbed},
		"a scrub of the last row":  {func(l *Log) error { return l.Scrub(ctx, []int64{n}) }, drivers.ErrScrubbed},
		"another last batch": {func(l *Log) error {
			_, err := sharedServer(t).Query(ctx, l.q(fmt.Sprint("UPDATE {schema}.log SET batch = gen_random_uuid() WHERE position = ", n)))
			return err
		}, drivers.ErrDiverged},
	} {
		l := idle(t, Options{Database: db, Name: place(t).Name})
		b := batch(1)
		for len(b.Entries) < n {
			b.Entries = append(b.Entries, b.Entries[0])
		}
		assert.OK(t, l.Append(ctx, drivers.End{}, b))
		assert.OK(t, l.Scrub(ctx, []int64{1, sliceRows + 10}))
		read := 0
		bounds, err := l.Load(ctx, true, func(entries []drivers.Entry) error {
			if read += len(entries); read > len(entries) {
				return nil
			}
			await.Until(t, "the end of the snapshot", func() bool { return len(l.tenancy.places[laneLoads]) == 0 })
			put(t, l, 2)
			return c.meanwhile(l)
		})
		if !errors.Is(err, c.want) || err == nil && (read != n-2 || bounds.End.Position != n) {
			t.Errorf("%s: read %d entries up to %d, with the error %v", name, read, bounds.End.Position, err)
		}
	}
}
