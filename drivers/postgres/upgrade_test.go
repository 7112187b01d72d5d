package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// oldPlace returns the options of an empty log as an older server creates it.
func oldPlace(t *testing.T) Options {
	t.Helper()
	o := place(t)
	o.settle = 40 * time.Millisecond
	sql(t, o, "CREATE SCHEMA {s}; "+strings.ReplaceAll(schema1SQL, "{schema}", "{s}"))
	return o
}

// oldRows appends batches of one entry as an older server does.
func oldRows(t *testing.T, o Options, from, to int) {
	t.Helper()
	sql(t, o, fmt.Sprintf(`SELECT FROM {s}.head WHERE id = 1 FOR UPDATE; INSERT INTO {s}.log (position, kind, batch, written, server, meta, value)
SELECT p, 1, gen_random_uuid(), now(), 1, 'm', ('value ' || p)::bytea FROM generate_series(%d, %d) p`, from, to))
}

// oldScrub scrubs as an older server does.
func oldScrub(t *testing.T, o Options, position int) {
	t.Helper()
	sql(t, o, fmt.Sprintf("UPDATE {s}.head SET scrubbed = greatest(scrubbed, %d) WHERE id = 1; DELETE FROM {s}.log WHERE position = %[1]d", position))
}

func isNew(s drivers.Server) bool { return string(s.Info) == "new" }

// announced lists a server that has run for an hour, and stays alive for another.
func announced(t *testing.T, o Options, id int, info string) {
	t.Helper()
	sql(t, o, fmt.Sprintf("INSERT INTO {s}.servers VALUES (%d, gen_random_uuid(), '%s', 0, now() - interval '1 hour', now() + interval '1 hour')", id, info))
}

func trySwitch(ctx context.Context, l *Log, supports func(drivers.Server) bool) error {
	return l.housekeep(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return l.switchSchema(ctx, c, supports) })
}

// upgrade switches a log to schema 2, and leaves the list of servers empty.
func upgrade(t *testing.T, o Options, l *Log) {
	t.Helper()
	announced(t, o, 99, "new")
	l.Upgrade(await.Context(t), isNew)
	assert.Equal(t, sql(t, o, "SELECT version FROM {s}.head"), "2")
	sql(t, o, "DELETE FROM {s}.servers")
}

// wantEntries checks the number of entries, and their values.
func wantEntries(t *testing.T, l *Log, want int) {
	t.Helper()
	_, err := l.Load(t.Context(), true, func(entries []drivers.Entry) error {
		for _, e := range entries {
			assert.Equal(t, string(e.Value), valueAt(e.Position))
		}
		want -= len(entries)
		return nil
	})
	assert.OK(t, err)
	assert.Equal(t, want, 0)
	assert.Equal(t, findings(t, l), "")
}

func awaitChecked(t *testing.T, o Options, l drivers.Checksummed) {
	t.Helper()
	await.Until(t, "all checksums", func() bool { return l.Integrity().Unchecked == 0 })
	assert.Equal(t, sql(t, o, "SELECT count(*) FROM {s}.log WHERE sums IS NULL"), "0")
}

// A log goes to schema 2, back, and there again, with writes of an older server in between.
func TestUpgradeAndDowngrade(t *testing.T) {
	slow.Test(t)
	o, ctx := oldPlace(t), t.Context()
	oldRows(t, o, 1, 5000)
	oldScrub(t, o, 4500)
	inspect := o
	inspect.ReadOnly = true
	inspected := func(want int) {
		t.Helper()
		l := idle(t, inspect)
		wantEntries(t, l, want)
		assert.OK(t, l.Close())
	}
	inspected(4999)

	l := idle(t, o)
	addPairs(t, l, 1)
	oldRows(t, o, 5003, 5004)
	assert.OK(t, l.Scrub(ctx, []int64{7}))
	oldScrub(t, o, 8)
	wantEntries(t, l, 5001)
	assert.Equal(t, end(t, l).Position, l.Integrity().Unchecked)
	sql(t, o, "UPDATE {s}.log SET value = 'x' WHERE position = 5001")
	wantDamaged(t, "a checked row in schema 1", l.Values(ctx, []int64{5001}, make([][]byte, 1)), 5001)
	assert.OK(t, l.Scrub(ctx, []int64{5001}))

	upgrade(t, o, l)
	assert.Equal(t, l.Integrity().Unchecked, 5004)
	_, err := sharedServer(t).Query(ctx, "SELECT FROM "+o.Name+".head WHERE id = 1")
	assert.Fails(t, err, "does not exist")
	inspected(5000)
	first, second := open(t, o), open(t, o)
	assert.OK(t, l.Scrub(ctx, []int64{9}))
	awaitChecked(t, o, first)
	awaitChecked(t, o, second)
	assert.OK(t, errors.Join(first.Close(), second.Close()))

	announced(t, o, 1, "new")
	assert.Equal(t, errors.Is(Downgrade(ctx, o), drivers.ErrLocked), true)
	sql(t, o, "DELETE FROM {s}.servers; DELETE FROM {s}.log WHERE position = 10")
	assert.Equal(t, errors.Is(Downgrade(ctx, o), drivers.ErrCorrupt), true)
	assert.OK(t, l.Scrub(ctx, []int64{10}))
	assert.OK(t, Downgrade(ctx, o))
	assert.OK(t, Downgrade(ctx, o))
	assert.Equal(t, sql(t, o, "SELECT version FROM {s}.head"), "1")
	oldRows(t, o, 5005, 5006)
	oldScrub(t, o, 11)
	inspected(4999)

	again := open(t, o)
	upgrade(t, o, again.Log)
	awaitChecked(t, o, again)
	wantEntries(t, again.Log, 4999)
	assert.Equal(t, errors.Is(Downgrade(ctx, place(t)), drivers.ErrForeign), true)
}

// The switch waits for older servers, and for a list of servers that can be trusted.
func TestSwitchWaits(t *testing.T) {
	o, ctx := oldPlace(t), t.Context()
	o.settle = time.Minute
	oldRows(t, o, 1, 3)
	l := idle(t, o)
	refused := func(why string) {
		t.Helper()
		if err := trySwitch(ctx, l, isNew); !errors.Is(err, errLater) {
			t.Fatalf("%s: got %v", why, err)
		}
	}
	refused("an empty list")
	sql(t, o, "INSERT INTO {s}.servers VALUES (1, gen_random_uuid(), 'new', 0, now() + interval '1 hour', now() + interval '1 hour')")
	refused("a list that has just begun")
	announced(t, o, 2, "new")
	announced(t, o, 3, "old")
	refused("an older server")
	sql(t, o, "UPDATE {s}.servers SET seen = now() - interval '1 hour' WHERE id = 3")

	// An older server scrubs below the mark while the ledger is built.
	oldScrub(t, o, 2)
	sql(t, o, `CREATE FUNCTION {s}.scrub() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
UPDATE {s}.head SET scrubbed = 2; DELETE FROM {s}.log WHERE position = 1; RETURN NULL; END $$;
CREATE TRIGGER scrub AFTER INSERT ON {s}.ledger EXECUTE FUNCTION {s}.scrub()`)
	refused("a scrub meanwhile")
	sql(t, o, "DROP TRIGGER scrub ON {s}.ledger")
	await.Until(t, "the switch", func() bool { return trySwitch(ctx, l, isNew) == nil })
	wantEntries(t, l, 2)
}

// While another session reads the tables, the log is served without checksums. It gets them afterwards.
func TestUpgradeWaitsForDump(t *testing.T) {
	o := oldPlace(t)
	dump, err := pgconn.Connect(t.Context(), o.URL)
	assert.OK(t, err)
	defer dump.Close(context.Background())
	assert.OK(t, run(t.Context(), dump, "BEGIN; LOCK TABLE "+o.Name+".head IN ACCESS SHARE MODE"))
	l := open(t, o)
	addPairs(t, l.Log, 2)
	assert.OK(t, l.Scrub(t.Context(), []int64{1}))
	assert.Equal(t, l.Integrity().Unchecked, 4)
	assert.OK(t, run(t.Context(), dump, "COMMIT"))
	upgrade(t, o, l.Log)
	awaitChecked(t, o, l)
	wantEntries(t, l.Log, 3)
}

// A role that has only privileges on the three tables serves without checksums, and goes on when the owner upgrades the log.
func TestUpgradeWithoutOwnership(t *testing.T) {
	o, ctx := oldPlace(t), t.Context()
	sql(t, o, `CREATE ROLE {s} LOGIN PASSWORD 'pw'; GRANT USAGE ON SCHEMA {s} TO {s};
GRANT SELECT, INSERT, DELETE ON {s}.log TO {s}; GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.head, {s}.servers TO {s}`)
	var log testlog.Log
	guest := o
	guest.URL = fmt.Sprintf("postgres://%s:pw@%s/postgres?sslmode=disable", o.Name, sharedServer(t).Address())
	guest.Logger = slog.New(slog.NewTextHandler(&log, nil))
	appends, scrubs, loads, holds := idle(t, guest), idle(t, guest), idle(t, guest), idle(t, guest)
	log.Await(t, "make it the owner")
	addPairs(t, appends, 2)
	assert.OK(t, scrubs.Scrub(ctx, []int64{1}))
	wantEntries(t, loads, 3)
	assert.Equal(t, appends.Integrity().Unchecked, 4)

	owner := open(t, o)
	upgrade(t, o, owner.Log)
	awaitChecked(t, o, owner)
	assert.OK(t, appends.Append(ctx, pairEnd(4), &drivers.Batch{ID: drivers.BatchID{9}, Entries: []drivers.Entry{{Meta: []byte("m"), Value: []byte(valueAt(5))}}}))
	assert.OK(t, scrubs.Scrub(ctx, []int64{2}))
	wantEntries(t, loads, 3)
	turn, err := holds.Hold(ctx)
	assert.OK(t, err)
	turn.Release()
	wantEntries(t, idle(t, guest), 3)
}

// The log is sound whichever message of the backfill is the last of its connection.
func TestBackfillIsCut(t *testing.T) {
	o, f := oldPlace(t), new(faults)
	o.dial = f.dial
	const rows = 4 * backfillRows
	oldRows(t, o, 1, rows)
	l := idle(t, o)
	upgrade(t, o, l)
	for _, cut := range []fault{{at: []byte("DESC LIMIT $2")}, {at: atCommit}, {at: atCommit, forward: true}} {
		f.arm(cut)
		await.Until(t, "the cut", func() bool { return l.backfill(t.Context()) != nil && f.next.Load() == nil })
		wantEntries(t, l, rows)
	}
	assert.Equal(t, sql(t, o, "SELECT unchecked FROM {s}.head"), fmt.Sprint(rows-backfillRows))
	awaitChecked(t, o, open(t, o))
	wantEntries(t, l, rows)
}

// An unreadable value does not stop the backfill. It gets no checksum, because it may become readable again, for example by a REINDEX.
func TestBackfillPassesUnreadableValue(t *testing.T) {
	o, ctx := oldPlace(t), t.Context()
	oldRows(t, o, 1, 9)
	const writeLarge = "UPDATE {s}.log SET value = repeat('x', 9000)::bytea WHERE position IN (3, 5)"
	sql(t, o, writeLarge)
	sql(t, o, loseLargeValues)
	l := idle(t, o)
	upgrade(t, o, l)
	wantDamaged(t, "the backfill", l.backfill(ctx), 3, 5)
	assert.Equal(t, sql(t, o, "SELECT count(*) FROM {s}.log WHERE sums IS NULL"), "2")
	wantDamaged(t, "Scan", l.Scan(ctx, drivers.ScanOptions{Values: true}, ignore), 3, 5)
	assert.Equal(t, l.Integrity().Unchecked, 5)

	sql(t, o, writeLarge)
	assert.OK(t, l.backfill(ctx))
	awaitChecked(t, o, l)
	assert.Equal(t, findings(t, l), "")
}

// Reads see no damage while the log is upgraded, appended to and scrubbed.
func TestUpgradeUnderLoad(t *testing.T) {
	o, ctx := oldPlace(t), t.Context()
	const rows = 3 * backfillRows
	oldRows(t, o, 1, rows)
	l, reader := open(t, o), open(t, o)
	var stop atomic.Bool
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop.Store(true)
	repeat := func(pause time.Duration, fn func(round int64) error) {
		wg.Go(func() {
			for round := int64(1); !stop.Load(); round++ {
				if err := fn(round); err != nil {
					t.Error(err)
					return
				}
				wait.Sleep(ctx, time.Duration(round)*pause) // grows until the switch fits in, however slow the machine is
			}
		})
	}
	repeat(10*time.Millisecond, func(round int64) error { return l.Scrub(ctx, []int64{2 * (round%(rows/2-1) + 1)}) })
	repeat(5*time.Millisecond, func(int64) error { return reader.Scan(ctx, drivers.ScanOptions{After: 1, Values: true}, ignore) })
	repeat(100*time.Microsecond, func(int64) error { return reader.Values(ctx, []int64{1, 701, 1401}, make([][]byte, 3)) })
	upgrade(t, o, l.Log)
	addPairs(t, reader.Log, 5)
	awaitChecked(t, o, l)
	assert.Equal(t, findings(t, l.Log), "")
}
