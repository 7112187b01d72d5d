package postgres

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// oldPlace returns the options of an empty log as an older server creates it.
func oldPlace(t *testing.T) Options {
	t.Helper()
	o := place(t)
	o.maintainEvery = 5 * time.Millisecond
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

// oldState returns the version of the schema, and the number of its tables.
func oldState(t *testing.T, o Options) string {
	t.Helper()
	return sql(t, o, "SELECT version, (SELECT count(*) FROM pg_tables WHERE schemaname = '{s}') FROM {s}.head")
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

// Servers that open the log at once migrate it once, from each state in which a release may have left schema 1.
func TestUpgrade(t *testing.T) {
	for name, steps := range map[string]string{
		"plain":         "",
		"half extended": "ALTER TABLE {s}.log ADD COLUMN sums bigint",
		"extended":      strings.NewReplacer("{schema}", "{s}", "{grants}", "").Replace(extendSQL),
	} {
		t.Run(name, func(t *testing.T) {
			o := oldPlace(t)
			oldRows(t, o, 1, 20)
			oldScrub(t, o, 15)
			sql(t, o, "SELECT 1; "+steps)
			var starts sync.WaitGroup
			for range 3 {
				starts.Go(func() {
					if err := openAndClose(t.Context(), o); err != nil {
						t.Error(err)
					}
				})
			}
			starts.Wait()
			l := idle(t, o)
			assert.Equal(t, l.Integrity().Unchecked, 20)
			wantEntries(t, l, 19)

			// A server of 0.1 or 0.2 that was missing from the list can neither append nor scrub.
			_, err := sharedServer(t).Query(t.Context(), "SELECT FROM "+o.Name+".head WHERE id = 1")
			assert.Fails(t, err, "does not exist")
			awaitChecked(t, o, open(t, o))
			sql(t, o, "DELETE FROM {s}.log WHERE position = 10")
			assert.Equal(t, strings.Contains(findings(t, l), "position 10 has vanished"), true)
		})
	}
}

// A refused migration says what to do, and changes nothing.
func TestUpgradeIsRefused(t *testing.T) {
	o, ctx := oldPlace(t), t.Context()
	oldRows(t, o, 1, 3)
	refused := func(o Options, reason string) error {
		t.Helper()
		err := openAndClose(ctx, o)
		assert.Fails(t, err, reason)
		assert.Equal(t, oldState(t, o), "1|3")
		return err
	}
	inspect := o
	inspect.ReadOnly = true
	refused(inspect, "Start a server of this version")

	sql(t, o, "UPDATE {s}.head SET scrubbed = 4")
	refused(o, "scrubbed up to 4 and ends at 3")
	sql(t, o, "UPDATE {s}.head SET scrubbed = 0")

	sql(t, o, "INSERT INTO {s}.servers VALUES (1, gen_random_uuid(), '', 0, now(), now() + interval '1 hour')")
	refused(o, "stop all of its servers")
	sql(t, o, "UPDATE {s}.servers SET seen = now() - interval '1 hour'")

	sql(t, o, "CREATE ROLE {s} LOGIN PASSWORD 'pw'; GRANT USAGE ON SCHEMA {s} TO {s}; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {s} TO {s}")
	guest := o
	guest.URL = fmt.Sprintf("postgres://%s:pw@%s/postgres?sslmode=disable", o.Name, sharedServer(t).Address())
	_, remedy, _ := strings.Cut(refused(guest, "An administrator must run: ").Error(), "must run: ")
	sql(t, o, remedy+"; ALTER ROLE {s} SET default_transaction_read_only = on")
	refused(guest, "default_transaction_read_only")
	sql(t, o, "ALTER ROLE {s} RESET default_transaction_read_only")
	wantEntries(t, idle(t, guest), 3)
}

// A role that has only privileges on the three tables can serve the log once its owner has migrated it.
func TestUpgradeKeepsPrivileges(t *testing.T) {
	o := oldPlace(t)
	sql(t, o, `CREATE ROLE {s} LOGIN PASSWORD 'pw'; GRANT USAGE ON SCHEMA {s} TO {s};
GRANT SELECT, INSERT, DELETE ON {s}.log TO {s}; GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.head, {s}.servers TO {s}`)
	assert.OK(t, openAndClose(t.Context(), o))
	o.URL = fmt.Sprintf("postgres://%s:pw@%s/postgres?sslmode=disable", o.Name, sharedServer(t).Address())
	l := idle(t, o)
	addPairs(t, l, 2)
	assert.OK(t, l.Scrub(t.Context(), []int64{1}))
	wantEntries(t, l, 3)
}

// The log is intact whichever message of the backfill is the last of its connection.
func TestBackfillIsCut(t *testing.T) {
	o, f := oldPlace(t), new(faults)
	o.dial = f.dial
	const rows = 4 * backfillRows
	oldRows(t, o, 1, rows)
	l := idle(t, o)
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
	wantDamaged(t, "the backfill", l.backfill(ctx), 3, 5)
	assert.Equal(t, sql(t, o, "SELECT count(*) FROM {s}.log WHERE sums IS NULL"), "2")
	wantDamaged(t, "Scan", l.Scan(ctx, drivers.ScanOptions{Values: true}, ignore), 3, 5)
	assert.Equal(t, l.Integrity().Unchecked, 5)

	sql(t, o, writeLarge)
	assert.OK(t, l.backfill(ctx))
	awaitChecked(t, o, l)
	assert.Equal(t, findings(t, l), "")
}

// Reads see no damage while the log gets its checksums, and is appended to and scrubbed.
func TestBackfillUnderLoad(t *testing.T) {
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
				wait.Sleep(ctx, time.Duration(round)*pause) // grows until the backfill fits in, however slow the machine is
			}
		})
	}
	repeat(10*time.Millisecond, func(round int64) error { return l.Scrub(ctx, []int64{2 * (round%(rows/2-1) + 1)}) })
	repeat(5*time.Millisecond, func(int64) error { return reader.Scan(ctx, drivers.ScanOptions{After: 1, Values: true}, ignore) })
	repeat(100*time.Microsecond, func(int64) error { return reader.Values(ctx, []int64{1, 701, 1401}, make([][]byte, 3)) })
	addPairs(t, reader.Log, 5)
	awaitChecked(t, o, l)
	assert.Equal(t, findings(t, l.Log), "")
}
