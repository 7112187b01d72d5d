package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// route is a way to the database.
type route struct {
	name          string
	pool          int    // pgbouncer's sessions; 0 means no pgbouncer
	mode          string // pgbouncer's pool mode
	large, hosted bool
}

func onEachRoute(t *testing.T, test func(*testing.T, *streamRig)) {
	for _, via := range []route{
		{name: "direct"},
		{name: "Database", hosted: true},
	} {
		t.Run(via.name, func(t *testing.T) { test(t, newStreamRig(t, place(t), via)) })
	}
}

// streamRig is a log whose appends the test can hold back on the network.
type streamRig struct {
	*Log
	t      *testing.T
	via    route
	corked chan *corkedConn
	lastID byte
}

func newStreamRig(t *testing.T, o Options, via route) *streamRig {
	t.Helper()
	r := &streamRig{t: t, via: via, corked: make(chan *corkedConn, 1)}
	if via.pool > 0 {
		b, err := pg.StartBouncer(t.Context(), sharedServer(t), pg.BouncerOptions{PoolSize: via.pool, PoolMode: via.mode})
		assert.OK(t, err)
		t.Cleanup(func() { assert.OK(t, b.Close()) })
		o.URL = b.URL("postgres")
	}
	o.dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &corkedConn{Conn: c, corked: r.corked}, nil
	}
	if via.hosted {
		o = Options{Database: host(t, o), Name: o.Name}
	}
	r.Log = open(t, o).Log
	if via.pool == 0 || via.mode == "session" {
		await.Until(t, "private sessions", r.privateSessions.Load)
	}
	first := r.batches(1)[0]
	if via.large {
		first.Entries = slices.Repeat(first.Entries, largeLog)
	}
	assert.OK(t, r.Append(t.Context(), drivers.End{}, first))
	return r
}

func (r *streamRig) batches(n int) (batches []*drivers.Batch) {
	for range n {
		r.lastID++
		batches = append(batches, batch(r.lastID))
	}
	return batches
}

// inParts makes a batch too large for one INSERT.
func inParts(b *drivers.Batch) {
	b.Entries = append(b.Entries, drivers.Entry{Kind: 1, Meta: []byte("large"), Value: make([]byte, insertBytes)}, b.Entries[0])
}

// submitted is a chain of batches in flight.
type submitted struct {
	ends     []drivers.End // ends[n] is the log's end after n batches
	outcomes []func() error
}

// submitAll sends batches, and reads no response. So all of them are in flight. Behind a pooler, it reads the responses at once.
func (r *streamRig) submitAll(after drivers.End, batches []*drivers.Batch) submitted {
	s := submitted{ends: []drivers.End{after}}
	for _, b := range batches {
		outcome := sync.OnceValue(r.Submit(r.t.Context(), after, b))
		context.AfterFunc(r.t.Context(), func() { _ = outcome() }) // Close must not hang after a failed test
		if r.via.pool > 0 {
			go func() { _ = outcome() }()
		}
		after = drivers.End{Position: after.Position + int64(len(b.Entries)), Batch: b.ID}
		s.ends, s.outcomes = append(s.ends, after), append(s.outcomes, outcome)
	}
	return s
}

// submitCorked is like submitAll, but nothing reaches the database yet. It also returns the bytes of each append.
func (r *streamRig) submitCorked(batches []*drivers.Batch) (submitted, *corkedConn, [][]byte) {
	r.t.Helper()
	batches[0].Entries[0].Value = []byte(corkValue)
	s := r.submitAll(end(r.t, r), batches)
	c := await.Value(r.t, "the first append", r.corked)
	r.t.Cleanup(func() { _ = c.Conn.Close() })
	writes := c.writes
	c.writes = nil
	assert.Equal(r.t, len(writes), len(batches))
	return s, c, writes
}

func (s submitted) wait() []error {
	errs := make([]error, len(s.outcomes))
	var all sync.WaitGroup
	for i, outcome := range s.outcomes {
		all.Go(func() { errs[i] = outcome() })
	}
	all.Wait()
	return errs
}

// settle checks the outcomes against the log (rules DR3 and DR4), and returns how many batches are in it.
func (r *streamRig) settle(s submitted) int {
	r.t.Helper()
	errs := s.wait()
	landed := slices.Index(s.ends, end(r.t, r))
	if landed < 0 {
		r.t.Fatalf("the log ends at %v, want one of %v", end(r.t, r), s.ends)
	}
	for i, err := range errs {
		if !errors.Is(err, drivers.ErrUncertain) && (err == nil) != (i < landed) {
			r.t.Errorf("%d batches are in the log, but batch %d has the outcome %v", landed, i+1, err)
		}
	}
	return landed
}

// checkUsable checks that another stream works, and that all connections and places are then returned.
func (r *streamRig) checkUsable() {
	r.t.Helper()
	s := r.submitAll(end(r.t, r), r.batches(2))
	assert.OK(r.t, errors.Join(s.wait()...))
	assert.Equal(r.t, r.settle(s), 2)
	awaitIdle(r.t, r.Log)
}

func awaitIdle(t *testing.T, l *Log) {
	t.Helper()
	await.Until(t, "the return of all connections and places", func() bool {
		used := len(l.appending) + len(l.reading) + int(l.pool.Stat().AcquiredConns())
		for _, places := range l.tenancy.places {
			used += len(places)
		}
		return used == 0 && l.currentStream() == nil
	})
}

const corkValue = "hold this back"

// corkedConn keeps all writes from the first that contains corkValue, until the test takes them.
type corkedConn struct {
	net.Conn
	corked  chan<- *corkedConn
	writes  [][]byte
	lost    atomic.Bool
	reading sync.Mutex
}

func (c *corkedConn) Write(b []byte) (int, error) {
	switch {
	case c.lost.Load():
		return 0, net.ErrClosed
	case bytes.Contains(b, []byte(corkValue)):
		c.corked <- c
	case c.writes == nil:
		return c.Conn.Write(b)
	}
	c.writes = append(c.writes, bytes.Clone(b))
	return len(b), nil
}

func (c *corkedConn) Read(b []byte) (int, error) {
	c.reading.Lock()
	defer c.reading.Unlock()
	if c.lost.Load() {
		return 0, net.ErrClosed
	}
	return c.Conn.Read(b)
}

func (c *corkedConn) Close() error {
	if c.lost.Load() {
		return nil
	}
	return c.Conn.Close()
}

// lose breaks the connection for the driver. The database does not notice.
func (c *corkedConn) lose() {
	c.lost.Store(true)
	_ = c.SetReadDeadline(time.Now()) // pgconn may be reading in the background
	c.reading.Lock()
	defer c.reading.Unlock()
	_ = c.SetReadDeadline(time.Time{})
}

func (c *corkedConn) deliver(t *testing.T, writes ...[]byte) {
	t.Helper()
	_, err := c.Conn.Write(slices.Concat(writes...))
	assert.OK(t, err)
}

// execute delivers appends on a lost connection, and drops the responses.
func (c *corkedConn) execute(t *testing.T, writes [][]byte) {
	t.Helper()
	for _, w := range writes {
		c.deliver(t, w)
		assert.OK(t, awaitReady(c.Conn))
	}
}

func TestStream(t *testing.T) {
	t.Parallel()
	onEachRoute(t, func(t *testing.T, r *streamRig) {
		for _, step := range []struct {
			name string
			run  func(*testing.T, *streamRig)
		}{
			{"success", streamSuccess}, {"busy", streamBusy}, {"conflict", streamConflict}, {"errors", streamErrors},
			{"cuts", streamCuts}, {"late", streamLate}, {"close", streamClose},
		} {
			if !t.Run(step.name, func(t *testing.T) { r.t = t; step.run(t, r) }) {
				return
			}
		}
	})
}

func TestStreamTLS(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	r := newStreamRig(t, Options{URL: pg.Run(t, pg.Options{TLS: true}).TLSURL("postgres")}, route{})
	streamSuccess(t, r)
	streamBusy(t, r)
	streamConflict(t, r)
}

func streamSuccess(t *testing.T, r *streamRig) {
	batches := r.batches(5)
	inParts(batches[2])
	s := r.submitAll(end(t, r), batches)
	if r.via.pool == 0 {
		assert.Equal(t, r.currentStream().names[r.sql.insert] != "", r.privateSessions.Load() && (!r.via.hosted || r.via.large))
	}
	assert.OK(t, errors.Join(s.wait()...))
	assert.Equal(t, r.settle(s), len(batches))
	errDone := errors.New("done")
	err := r.Follow(await.Context(t), s.ends[0], func(got *drivers.Batch) error {
		same := func(a, b drivers.Entry) bool { return bytes.Equal(a.Meta, b.Meta) && bytes.Equal(a.Value, b.Value) }
		if got.ID != batches[0].ID || !slices.EqualFunc(got.Entries, batches[0].Entries, same) {
			return fmt.Errorf("batch %v has changed", batches[0].ID)
		}
		if batches = batches[1:]; len(batches) == 0 {
			return errDone
		}
		return nil
	})
	if !errors.Is(err, errDone) {
		t.Error(err)
	}
	r.checkUsable()
}

// Appends are sent while responses are read. Each ReadIndex sees the append before it.
func streamBusy(t *testing.T, r *streamRig) {
	var all sync.WaitGroup
	at, window := end(t, r), make(chan struct{}, 4)
	for _, b := range r.batches(40) {
		window <- struct{}{}
		s := r.submitAll(at, []*drivers.Batch{b})
		at = s.ends[1]
		all.Go(func() {
			outcome := s.outcomes[0]()
			<-window
			if got, err := r.ReadIndex(t.Context()); outcome != nil || err != nil || got.End.Position < s.ends[1].Position {
				t.Errorf("append up to %v: %v; then the log ends at %v: %v", s.ends[1], outcome, got.End, err)
			}
		})
	}
	all.Wait()
	r.checkUsable()
}

// The rival's batch ends where the second append begins, or the second part of the first append.
func streamConflict(t *testing.T, r *streamRig) {
	for _, shape := range []func(*drivers.Batch){func(*drivers.Batch) {}, inParts} {
		stale, batches := end(t, r), r.batches(4)
		rival := put(t, r, batches[3].ID[0])
		shape(batches[0])
		for i, err := range r.submitAll(stale, batches[:3]).wait() {
			if !errors.Is(err, drivers.ErrConflict) && (i == 0 || !errors.Is(err, errRefused)) {
				t.Errorf("batch %d: got %v, want ErrConflict", i+1, err)
			}
		}
		assert.Equal(t, end(t, r), rival)
		r.checkUsable()
	}
}

// addFailures makes an entry fail in the statement that its meta names. Its value is the SQLSTATE.
func (r *streamRig) addFailures() {
	t := r.t
	_, err := sharedServer(t).Query(t.Context(), r.q(`CREATE FUNCTION {schema}.fail() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN RAISE 'injected' USING ERRCODE = encode(NEW.value, 'escape'); END $$;
CREATE TRIGGER early AFTER INSERT ON {schema}.log FOR EACH ROW WHEN (NEW.meta = 'INSERT') EXECUTE FUNCTION {schema}.fail();
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON {schema}.log INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.meta = 'COMMIT') EXECUTE FUNCTION {schema}.fail()`))
	assert.OK(t, err)
}

// The second of four appends fails in its last part, or in its COMMIT.
func streamErrors(t *testing.T, r *streamRig) {
	r.addFailures()
	for _, c := range []struct {
		at, code string
		want     error
	}{
		{"INSERT", "53100", drivers.ErrNoSpace},
		{"COMMIT", "53100", drivers.ErrNoSpace},
		{"INSERT", codeReadOnlyTransaction, drivers.ErrReadOnly},
		{"COMMIT", codeCompletionUnknown, drivers.ErrUncertain},
	} {
		batches := r.batches(4)
		inParts(batches[1])
		batches[1].Entries[2] = drivers.Entry{Kind: 1, Meta: []byte(c.at), Value: []byte(c.code)}
		s, conn, writes := r.submitCorked(batches)
		conn.deliver(t, writes...)
		errs := s.wait()
		if errs[0] != nil || !errors.Is(errs[1], c.want) || errors.Is(errs[3], drivers.ErrUncertain) != errors.Is(c.want, drivers.ErrUncertain) {
			t.Errorf("%s at %s: the outcomes are %v", c.code, c.at, errs)
		}
		assert.Equal(t, r.settle(s), 1)
		r.checkUsable()
	}
}

// The connection ends somewhere in the second of three appends.
func streamCuts(t *testing.T, r *streamRig) {
	const syncBytes, executeBytes = 5, 10
	for _, c := range []struct{ missing, landed int }{{1 << 20, 1}, {100, 1}, {executeBytes + syncBytes, 1}, {syncBytes, 2}, {0, 2}} {
		s, conn, writes := r.submitCorked(r.batches(3))
		conn.deliver(t, writes[0])
		assert.OK(t, s.outcomes[0]())
		conn.deliver(t, writes[1][:max(len(writes[1])-c.missing, 0)])
		assert.OK(t, conn.Conn.(*net.TCPConn).CloseWrite())
		if got := r.settle(s); got != c.landed {
			t.Errorf("without the last %d bytes: %d batches are in the log, want %d", c.missing, got, c.landed)
		}
		r.checkUsable()
	}
}

// Some appends commit without a response. The others arrive after ReadIndex, and must have no effect, because the fence has moved.
func streamLate(t *testing.T, r *streamRig) {
	for _, n := range []int{0, 2} {
		s, conn, writes := r.submitCorked(r.batches(4))
		conn.lose()
		conn.execute(t, writes[:n])
		assert.Equal(t, r.settle(s), n)
		conn.execute(t, writes[n:])
		assert.OK(t, conn.Conn.Close())
		assert.Equal(t, r.settle(s), n)
		r.checkUsable()
	}
}

// Close refuses new appends, and lets those in flight finish.
func streamClose(t *testing.T, r *streamRig) {
	s, conn, writes := r.submitCorked(r.batches(3))
	closed := make(chan error, 1)
	go func() { closed <- r.Close() }()
	<-r.closed
	if err := r.submitAll(s.ends[3], r.batches(1)).wait()[0]; !errors.Is(err, drivers.ErrClosed) {
		t.Errorf("got %v, want ErrClosed", err)
	}
	conn.deliver(t, writes...)
	assert.OK(t, s.outcomes[0]())
	assert.Equal(t, len(closed), 0)
	assert.OK(t, errors.Join(s.wait()...))
	assert.OK(t, await.Value(t, "Close", closed))
	awaitIdle(t, r.Log)
	assert.Equal(t, end(t, open(t, Options{URL: sharedServer(t).URL("postgres"), Name: r.opts.Name})), s.ends[3])
}

// A Database prepares statements only for busy logs. So each append of a stream must count as a call.
func TestStreamMakesLogBusy(t *testing.T) {
	t.Parallel()
	r := newStreamRig(t, place(t), route{hosted: true, large: true})
	r.tenancy.mu.Lock()
	r.tenancy.calls, r.tenancy.counted = 0, time.Now().Add(time.Hour) // the count does not start again
	r.tenancy.mu.Unlock()
	assert.Equal(t, r.settle(r.submitAll(end(t, r), r.batches(busyCalls))), busyCalls)
	streamSuccess(t, r)
}
