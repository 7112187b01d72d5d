package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// draft returns a draft that is discarded when the test ends.
func draft(t *testing.T, o Options) *Draft {
	t.Helper()
	d, err := NewDraft(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := d.Discard(); err != nil {
			t.Error(err)
		}
	})
	return d
}

// fill writes n batches to a draft.
func fill(t *testing.T, d *Draft, n byte) (at drivers.End) {
	t.Helper()
	l, err := d.Open(t.Context(), false)
	if err != nil {
		t.Fatal(err)
	}
	for id := range n {
		at = put(t, l, id+1)
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	return at
}

// schemas lists the schemas of a log and its draft, with the number of tables in each.
func schemas(t *testing.T, o Options) string {
	t.Helper()
	got, err := sharedServer(t).Query(t.Context(), "SELECT nspname, count(relname) FROM pg_namespace n LEFT JOIN pg_class r ON relnamespace = n.oid AND relkind = 'r' WHERE nspname LIKE '"+o.Name+"%' GROUP BY 1 ORDER BY 1")
	if err != nil {
		t.Fatal(err)
	}
	return strings.ReplaceAll(strings.ReplaceAll(got, o.Name, "X"), "\n", " ")
}

// A draft stays in its own schema until Publish. Afterwards the draft is an ordinary log.
func TestDraft(t *testing.T) { testDraft(t, place(t)) }

func TestDraftBouncer(t *testing.T) {
	b, err := pg.StartBouncer(t.Context(), sharedServer(t), pg.BouncerOptions{PoolMode: "transaction"})
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	o := place(t)
	o.URL = b.URL("postgres")
	testDraft(t, o)
}

func testDraft(t *testing.T, o Options) {
	d := draft(t, o)
	at := fill(t, d, 3)
	if got := schemas(t, o); got != "X.restoring|4" {
		t.Errorf("schemas before Publish: got %s, want X.restoring|4", got)
	}
	if _, err := NewDraft(t.Context(), o); !errors.Is(err, ErrBusy) {
		t.Errorf("a second draft: got %v, want ErrBusy", err)
	}
	inspected, err := d.Open(t.Context(), true)
	if err != nil {
		t.Fatal(err)
	}
	if got := end(t, inspected); got != at {
		t.Errorf("the read-only draft ends at %v, want %v", got, at)
	}
	if err := errors.Join(inspected.Close(), d.Publish(t.Context())); err != nil {
		t.Fatal(err)
	}
	if got := schemas(t, o); got != "X|4" {
		t.Errorf("schemas after Publish: got %s, want X|4", got)
	}
	if err := d.Discard(); err != nil {
		t.Error(err)
	}
	l := open(t, o)
	if got := end(t, l); got != at {
		t.Errorf("the published log ends at %v, want %v", got, at)
	}
	put(t, l, 9)
	if err := l.Scrub(t.Context(), []int64{1}); err != nil {
		t.Error(err)
	}
	if _, err := NewDraft(t.Context(), o); !errors.Is(err, ErrExists) {
		t.Errorf("a draft for an existing log: got %v, want ErrExists", err)
	}
	if got := schemas(t, o); got != "X|4" {
		t.Errorf("final schemas: got %s, want X|4", got)
	}
}

// Discard leaves nothing behind. NewDraft removes the leftovers of a killed process.
func TestDraftDiscarded(t *testing.T) {
	o := place(t)
	d := draft(t, o)
	fill(t, d, 2)
	if err := d.Discard(); err != nil {
		t.Fatal(err)
	}
	if got := schemas(t, o); got != "" {
		t.Errorf("schemas after Discard: %s", got)
	}
	killed, err := NewDraft(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	fill(t, killed, 2)
	disconnect(t, killed, o)
	killed.end()
	if got := schemas(t, o); got != "X.restoring|4" {
		t.Errorf("schemas after a kill: got %s, want X.restoring|4", got)
	}
	next := draft(t, o)
	fill(t, next, 1)
	if err := next.Publish(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := end(t, open(t, o)); got.Position != 1 {
		t.Errorf("the second draft ends at %v, want position 1", got)
	}
}

// Publish does not replace a log that a server has created meanwhile.
func TestPublishKeepsLogCreatedMeanwhile(t *testing.T) {
	o := place(t)
	d := draft(t, o)
	fill(t, d, 2)
	l := open(t, o)
	at := put(t, l, 7)
	if err := d.Publish(t.Context()); !errors.Is(err, ErrExists) {
		t.Fatal(err)
	}
	if err := d.Discard(); err != nil {
		t.Error(err)
	}
	if got := end(t, l); got != at {
		t.Errorf("the server's log ends at %v, want %v", got, at)
	}
	if got := schemas(t, o); got != "X|4" {
		t.Errorf("schemas: got %s, want X|4", got)
	}
}

// If Publish races with Open, exactly one of them creates the log, and Open returns that log.
func TestPublishRacesWithOpen(t *testing.T) {
	for range sweep.Count(20) {
		o := place(t)
		d := draft(t, o)
		fill(t, d, 2)
		opened := make(chan error, 1)
		var l *Log
		go func() {
			var err error
			l, err = Open(t.Context(), o)
			opened <- err
		}()
		published := d.Publish(t.Context())
		if err := <-opened; err != nil {
			t.Fatal(err)
		}
		got := end(t, l).Position
		if published == nil && got != 2 || errors.Is(published, ErrExists) && got != 0 || published != nil && !errors.Is(published, ErrExists) {
			t.Errorf("published: %v, and the log ends at %d", published, got)
		}
		put(t, l, 5)
		if err := errors.Join(l.Close(), d.Discard()); err != nil {
			t.Error(err)
		}
		if got := schemas(t, o); got != "X|4" {
			t.Errorf("schemas: got %s, want X|4", got)
		}
	}
}

// A draft can use a schema that the operator has created. A schema with another program's tables is left alone.
func TestDraftWithExistingSchemas(t *testing.T) {
	query := func(sql string) {
		t.Helper()
		if _, err := sharedServer(t).Query(t.Context(), sql); err != nil {
			t.Fatal(err)
		}
	}
	o := place(t)
	query("CREATE SCHEMA " + o.Name)
	d := draft(t, o)
	at := fill(t, d, 2)
	if err := d.Publish(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := end(t, open(t, o)); got != at {
		t.Errorf("the published log ends at %v, want %v", got, at)
	}
	other := place(t)
	query("CREATE SCHEMA " + other.Name + "; CREATE TABLE " + other.Name + ".log (n int)")
	if _, err := NewDraft(t.Context(), other); !errors.Is(err, ErrExists) {
		t.Error(err)
	}
	third := place(t)
	query(`CREATE SCHEMA "` + third.Name + `.restoring"; CREATE TABLE "` + third.Name + `.restoring".mine (n int)`)
	if _, err := NewDraft(t.Context(), third); !errors.Is(err, drivers.ErrForeign) {
		t.Error(err)
	}
	if got := schemas(t, third); got != "X.restoring|1" {
		t.Errorf("schemas: got %s, want X.restoring|1", got)
	}
	third.Name = "Wrong"
	if _, err := NewDraft(t.Context(), third); err == nil {
		t.Error("NewDraft accepted an invalid name")
	}
}

// Draft.published recognizes its draft even after a server has appended to it, and does not mistake another log for the draft.
func TestDraftIsRecognized(t *testing.T) {
	for _, own := range []bool{false, true} {
		o := place(t)
		d := draft(t, o)
		fill(t, d, 2)
		if err := d.readLastRow(t.Context()); err != nil {
			t.Fatal(err)
		}
		if own {
			if err := d.Publish(t.Context()); err != nil {
				t.Fatal(err)
			}
			put(t, open(t, o), 9)
		} else {
			disconnect(t, d, o)
			other := draft(t, o)
			l, err := other.Open(t.Context(), false)
			if err != nil {
				t.Fatal(err)
			}
			for id := range byte(3) {
				put(t, l, id+100)
			}
			if err := errors.Join(l.Close(), other.Publish(t.Context()), other.Discard()); err != nil {
				t.Fatal(err)
			}
		}
		if done, err := d.published(t.Context()); err != nil || done != own {
			t.Errorf("published: want %v, got %v, error %v", own, done, err)
		}
	}
}

// Two transactions stay open for a long time: the one that reserves a draft's name, and the one that Load reads from. The database's
// default timeouts must not end them.
func TestTimeouts(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	if err := s.CreateDatabase(t.Context(), "impatient"); err != nil {
		t.Fatal(err)
	}
	version, err := s.Query(t.Context(), "SELECT current_setting('server_version_num')")
	if err != nil {
		t.Fatal(err)
	}
	names := []string{"idle_in_transaction_session_timeout"}
	if version >= "170000" {
		names = append(names, "transaction_timeout")
	}
	for _, name := range names {
		if _, err := s.Query(t.Context(), "ALTER DATABASE impatient SET "+name+" = '1min'"); err != nil {
			t.Fatal(err)
		}
	}
	o := Options{URL: s.URL("impatient")}
	l := open(t, o)
	f, err := l.snapshot(t.Context(), laneLoads)
	if err != nil {
		t.Fatal(err)
	}
	defer f.close()
	o.Name = "another"
	d := draft(t, o)
	for _, name := range names {
		zero := func(ctx context.Context, c *pgconn.PgConn) error {
			if row, err := queryRow(ctx, c, "SELECT current_setting('"+name+"')"); err != nil || row[0] != "0" {
				t.Errorf("%s is %v (error %v), want 0", name, row, err)
			}
			return nil
		}
		if err := errors.Join(f.exchange(t.Context(), zero), d.claimed(t.Context(), zero)); err != nil {
			t.Error(err)
		}
	}
}

// Publish fails if the draft's name is no longer reserved. If the response to COMMIT is lost, Publish looks up the outcome.
func TestPublishAfterLostConnection(t *testing.T) {
	o := place(t)
	d := draft(t, o)
	fill(t, d, 2)
	if err := d.claim.pg().Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := d.Publish(t.Context()); err == nil {
		t.Error("Publish succeeded without the claim")
	}
	if got := schemas(t, o); got != "X.restoring|4" {
		t.Errorf("schemas: got %s, want X.restoring|4", got)
	}
	for _, done := range []bool{true, false} {
		f := new(faults)
		o := place(t)
		o.dial = f.dial
		d := draft(t, o)
		at := fill(t, d, 2)
		f.arm(fault{at: []byte("SET SCHEMA"), forward: done})
		if err := d.Publish(t.Context()); (err == nil) != done {
			t.Errorf("Publish: want success = %v, got error %v", done, err)
		}
		want := "X.restoring|4"
		if done {
			want = "X|4"
		}
		if got := schemas(t, o); got != want {
			t.Errorf("done %v: schemas: %s", done, got)
		}
		if done {
			if got := end(t, open(t, o)); got != at {
				t.Errorf("the published log ends at %v, want %v", got, at)
			}
		}
	}
}

// disconnect closes the connection of a draft, as a kill does. It waits until the database has released the draft's lock.
func disconnect(t *testing.T, d *Draft, o Options) {
	t.Helper()
	if err := d.claim.pg().Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	held := fmt.Sprintf("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = %d AND objid::bigint = hashtext('%s')::bigint & 4294967295", migrationLock, o.Name)
	if err := sharedServer(t).Await(t.Context(), held, "0"); err != nil {
		t.Fatal(err)
	}
}
