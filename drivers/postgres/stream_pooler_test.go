package postgres

import (
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func TestStreamBehindPooler(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for _, via := range []route{{name: "pool of 1", pool: 1}, {name: "Database, pool of 2", pool: 2, hosted: true}} {
		t.Run(via.name, func(t *testing.T) {
			r := newStreamRig(t, place(t), via)
			streamSuccess(t, r)
			streamBusy(t, r)
			streamConflict(t, r)
		})
	}
}

// pgbouncer reuses a session if its client disconnects after a transaction. No response to a later append may reach the next client.
func TestCutBehindPooler(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	t.Run("session", func(t *testing.T) { cutBehindPooler(t, route{pool: 20, mode: "session"}, "none") })
	t.Run("transaction", func(t *testing.T) { cutBehindPooler(t, route{pool: 1}, "COMMIT") })
}

func cutBehindPooler(t *testing.T, via route, failAt string) {
	r := newStreamRig(t, place(t), via)
	assert.Equal(t, r.direct.Load(), false)
	r.addFailures()
	_, err := sharedServer(t).Query(t.Context(), r.q(`CREATE FUNCTION {schema}.slow() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END $$;
CREATE TRIGGER slow BEFORE INSERT ON {schema}.log EXECUTE FUNCTION {schema}.slow()`))
	assert.OK(t, err)
	batches := r.batches(5)
	batches[0].Entries[0] = drivers.Entry{Kind: 1, Meta: []byte(failAt), Value: []byte("53100")}
	s := r.submitAll(end(t, r), batches)
	_ = s.outcomes[0]()
	if stream := r.currentStream(); stream != nil {
		_ = stream.socket.Close()
	}
	for i := range 15 {
		c, err := pgconn.Connect(t.Context(), r.opts.URL)
		assert.OK(t, err)
		got, err := c.Exec(await.Context(t), fmt.Sprintf("SELECT %d, pg_sleep(0.02)", i)).ReadAll()
		assert.OK(t, errors.Join(err, c.Close(t.Context())))
		if len(got) != 1 || len(got[0].Rows) != 1 || string(got[0].Rows[0][0]) != strconv.Itoa(i) {
			t.Fatalf("another client has received %d results that are not its own", len(got))
		}
	}
	r.settle(s)
}

// A server that vanishes after an append does not keep a pooler's session.
func TestLostStreamFreesPooler(t *testing.T) {
	t.Parallel()
	r := newStreamRig(t, place(t), route{pool: 1})
	b := r.batches(1)[0]
	b.Entries[0].Value = []byte(corkValue)
	outcome := r.Submit(t.Context(), end(t, r), b)
	conn := await.Value(t, "the append", r.corked)
	defer conn.Conn.Close()
	conn.lose()
	if err := outcome(); !errors.Is(err, drivers.ErrUncertain) {
		t.Errorf("got %v, want ErrUncertain", err)
	}
	conn.execute(t, conn.writes)
	r.checkUsable()
}

func TestWindowCloses(t *testing.T) {
	fill := func(places chan struct{}) {
		for range cap(places) {
			places <- struct{}{}
		}
	}
	for name, change := range map[string]func(*Log){
		"a pooler in session mode":  func(l *Log) { l.direct.Store(false) },
		"a pooler has taken over":   func(l *Log) { l.privateSessions.Store(false) },
		"the stream is not direct":  func(l *Log) { l.currentStream().pooled = true },
		"the stream is old":         func(l *Log) { l.currentStream().until = time.Time{} },
		"an append is overdue":      func(l *Log) { l.currentStream().pending[0] = time.Now().Add(-time.Second) },
		"the log has grown":         func(l *Log) { l.currentStream().sizeClass-- },
		"the writers' lane is full": func(l *Log) { fill(l.db.lanes.all[laneWrites]) },
		"no connection is spare":    func(l *Log) { fill(l.db.lanes.spare) },
	} {
		t.Run(name, func(t *testing.T) {
			l := newLog(Options{}.withDefaults())
			l.db = &Database{lanes: newLanes(24)}
			l.pace.Trip(10 * time.Millisecond)
			l.direct.Store(true)
			l.privateSessions.Store(true)
			later := time.Now().Add(time.Hour)
			l.streaming.current = &stream{log: l, until: later, pending: []time.Time{later}, sizeClass: l.sizeClass()}
			assert.Equal(t, l.Window().Depth > 1, true)
			change(l)
			assert.Equal(t, l.Window().Depth, 1)
		})
	}
}
