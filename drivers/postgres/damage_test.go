package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// sql runs statements as the superuser. {s} stands for the log's schema.
func sql(t *testing.T, o Options, statements string) string {
	t.Helper()
	out, err := sharedServer(t).Query(t.Context(), strings.ReplaceAll(statements, "{s}", o.Name))
	assert.OK(t, err)
	return out
}

// idle opens a log that does no background work.
func idle(t *testing.T, o Options) *Log {
	t.Helper()
	l, err := Open(t.Context(), o)
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, l.Close()) })
	return l
}

func valueAt(position int64) string { return fmt.Sprint("value ", position) }

// pairEnd returns the end of the batch that addPairs has ended at this position.
func pairEnd(position int64) drivers.End {
	return drivers.End{Position: position, Batch: drivers.BatchID{byte(position), byte(position >> 8), 1}}
}

// addPairs appends batches of two entries.
func addPairs(t *testing.T, l *Log, batches int) {
	t.Helper()
	for at := end(t, l); batches > 0; batches-- {
		next := pairEnd(at.Position + 2)
		assert.OK(t, l.Append(t.Context(), at, &drivers.Batch{ID: next.Batch, Time: time.Now(), Server: 7, Entries: []drivers.Entry{
			{Kind: 1, Meta: []byte("a"), Value: []byte(valueAt(at.Position + 1))}, {Kind: 2, Meta: []byte("b"), Value: []byte(valueAt(next.Position))},
		}}))
		at = next
	}
}

// holed returns a log with the rows 1, 2, 4 and 6 to 12. Its scrub mark is 5.
func holed(t *testing.T) (Options, *Log) {
	t.Helper()
	o := place(t)
	l := idle(t, o)
	addPairs(t, l, 6)
	assert.OK(t, l.Scrub(t.Context(), []int64{3, 5}))
	return o, l
}

func ignore([]drivers.Entry) error { return nil }

func findings(t *testing.T, l *Log) string {
	t.Helper()
	var all []string
	assert.OK(t, l.Check(t.Context(), func(f string) { all = append(all, f) }))
	return strings.Join(all, "\n")
}

// follow returns the position that Follow reaches, and its error. It ends without an error at the position upTo.
func follow(t *testing.T, l *Log, from, upTo int64) (int64, error) {
	done := errors.New("done")
	err := l.Follow(t.Context(), pairEnd(from), func(b *drivers.Batch) error {
		if from += int64(len(b.Entries)); from == upTo {
			return done
		}
		return nil
	})
	if errors.Is(err, done) {
		err = nil
	}
	return from, err
}

func wantCorrupt(t *testing.T, what string, err error) {
	t.Helper()
	if !errors.Is(err, drivers.ErrCorrupt) || errors.As(err, new(*drivers.DamagedValues)) || !strings.Contains(err.Error(), "Restore") {
		t.Errorf("%s: got %v, want ErrCorrupt with a remedy", what, err)
	}
}

func wantDamaged(t *testing.T, what string, err error, positions ...int64) {
	t.Helper()
	if d, ok := errors.AsType[*drivers.DamagedValues](err); !ok || !slices.Equal(d.Positions, positions) {
		t.Errorf("%s: got %v, want damaged values at %d", what, err, positions)
	}
}

// Every read notices a changed or vanished row, above and below the scrub mark. A scrub of the row ends the damage.
func TestDamagedRow(t *testing.T) {
	slow.Test(t)
	for _, damage := range []string{
		"UPDATE {s}.log SET meta = 'x'", "UPDATE {s}.log SET kind = 1", "UPDATE {s}.log SET kind = 258",
		"UPDATE {s}.log SET batch = gen_random_uuid()", "UPDATE {s}.log SET batch = NULL, written = NULL, server = NULL",
		"UPDATE {s}.log SET written = written + '1 ms'", "UPDATE {s}.log SET server = 8",
		"UPDATE {s}.log SET sums = sums # (1::bigint << 40)", "UPDATE {s}.log SET sums = NULL",
		"UPDATE {s}.log SET position = 3", "DELETE FROM {s}.log",
	} {
		for _, at := range []int64{4, 10} {
			t.Run(fmt.Sprint(damage, " at ", at), func(t *testing.T) {
				o, l := holed(t)
				ctx := t.Context()
				sql(t, o, fmt.Sprint(damage, " WHERE position = ", at))
				for _, values := range []bool{false, true} {
					wantCorrupt(t, "Scan", l.Scan(ctx, drivers.ScanOptions{Values: values, Damaged: true}, ignore))
					wantCorrupt(t, "Scan of the row", l.Scan(ctx, drivers.ScanOptions{After: at - 1, UpTo: at, Values: values}, ignore))
					assert.OK(t, l.Scan(ctx, drivers.ScanOptions{UpTo: at - 1, Values: values}, ignore))
					_, err := l.Load(ctx, values, ignore)
					wantCorrupt(t, "Load", err)
				}
				if at == 10 {
					reached, err := follow(t, l, 6, 12)
					wantCorrupt(t, "Follow", err)
					assert.Equal(t, reached, 8)
					_, err = follow(t, l, 10, 12)
					wantCorrupt(t, "Follow from the row", err)
				}
				if strings.HasPrefix(damage, "DELETE") || strings.HasSuffix(damage, "sums = NULL") {
					wantDamaged(t, "Values", l.Values(ctx, []int64{at}, make([][]byte, 1)), at)
				}
				if found := findings(t, l); !strings.Contains(found, fmt.Sprint("position ", at)) {
					t.Errorf("Check found %q", found)
				}
				addPairs(t, l, 1)
				assert.OK(t, l.Scrub(ctx, []int64{3, at}))
				assert.Equal(t, findings(t, l), "")
			})
		}
	}
}

// A damaged value fails only the reads that need it.
func TestDamagedValue(t *testing.T) {
	for _, damage := range []string{
		"UPDATE {s}.log SET value = 'value 0'", "UPDATE {s}.log SET value = ''", "UPDATE {s}.log SET sums = sums # 1",
	} {
		t.Run(damage, func(t *testing.T) {
			o, writer := holed(t)
			l, ctx := idle(t, o), t.Context()
			l.cache.reset(pairEnd(12)) // ReadIndex and Hold now fetch the next rows
			addPairs(t, writer, 2)
			sql(t, o, damage+" WHERE position IN (4, 16)")
			valuesAreDamaged(t, l)
			assert.OK(t, l.Scrub(ctx, []int64{4, 16}))
			assert.Equal(t, findings(t, l), "")
		})
	}
}

// loseLargeValues removes the parts of all values that Postgres stores outside of their rows.
const loseLargeValues = `DO $$ DECLARE toast regclass := (SELECT reltoastrelid FROM pg_class WHERE oid = '{s}.log'::regclass); BEGIN
SET LOCAL allow_system_table_mods = on;
UPDATE pg_class SET relkind = 'r' WHERE oid = toast; EXECUTE 'TRUNCATE ' || toast;
UPDATE pg_class SET relkind = 't' WHERE oid = toast; END $$`

// A value that Postgres itself refuses to read is a damaged value too.
func TestUnreadableValue(t *testing.T) {
	o, writer := holed(t)
	l := idle(t, o)
	l.cache.reset(pairEnd(12))
	addPairs(t, writer, 2)
	sql(t, o, "UPDATE {s}.log SET value = repeat('x', 9000)::bytea WHERE position IN (4, 16)")
	sql(t, o, loseLargeValues)
	valuesAreDamaged(t, l)
	o.ReadOnly = true
	assert.Equal(t, strings.Contains(findings(t, idle(t, o)), "the value at position 4"), true)
	assert.OK(t, l.Scrub(t.Context(), []int64{4, 16}))
	assert.Equal(t, findings(t, l), "")
}

// valuesAreDamaged checks a log of 16 positions, in which the values at 4 and 16 are damaged. It appends a batch.
func valuesAreDamaged(t *testing.T, l *Log) {
	t.Helper()
	ctx := t.Context()
	turn, err := l.Hold(ctx)
	assert.OK(t, err)
	turn.Release()
	assert.Equal(t, end(t, l), pairEnd(16))
	reached, err := follow(t, l, 12, 16)
	wantDamaged(t, "Follow", err, 16)
	assert.Equal(t, reached, 14)

	dst := make([][]byte, 4)
	wantDamaged(t, "Values", l.Values(ctx, []int64{16, 2, 4, 16}, dst), 4, 16)
	assert.Equal(t, fmt.Sprintf("%s", dst), "[ value 2  ]")
	assert.Equal(t, errors.Is(l.Values(ctx, []int64{3, 4}, dst[:2]), drivers.ErrScrubbed), true)
	wantDamaged(t, "Scan", l.Scan(ctx, drivers.ScanOptions{Values: true}, ignore), 4, 16)
	_, err = l.Load(ctx, true, ignore)
	wantDamaged(t, "Load", err, 4, 16)
	_, err = l.Load(ctx, false, ignore)
	assert.OK(t, err)
	var damaged []int64
	note := func(entries []drivers.Entry) error {
		for _, e := range entries {
			if e.Damaged && e.Value == nil {
				damaged = append(damaged, e.Position)
			} else {
				assert.Equal(t, string(e.Value), valueAt(e.Position))
			}
		}
		return nil
	}
	assert.OK(t, l.Scan(ctx, drivers.ScanOptions{Values: true, Damaged: true}, note))
	_, err = l.LoadDamaged(ctx, note)
	assert.OK(t, err)
	assert.Equal(t, fmt.Sprint(damaged), "[4 16 4 16]")
	assert.Equal(t, strings.Contains(findings(t, l), "the value at position 4"), true)
	addPairs(t, l, 1)
}

// Damage to the ledger, the head row or the end of the log stops a load, and Check reports it.
func TestDamagedBookkeeping(t *testing.T) {
	for damage, table := range map[string]string{
		"DELETE FROM {s}.ledger": "ledger",
		"DELETE FROM {s}.ledger; DELETE FROM {s}.log WHERE position < 5":   "ledger",
		"UPDATE {s}.ledger SET data = set_byte(data, 0, 2)":                "ledger",
		"UPDATE {s}.ledger SET number = 1":                                 "ledger",
		"UPDATE {s}.head SET scrubbed = 7":                                 "head",
		"UPDATE {s}.head SET unchecked = 7":                                "head",
		"UPDATE {s}.head SET digest = 0":                                   "head",
		"UPDATE {s}.head SET reached = 0":                                  "head",
		"UPDATE {s}.head SET version = 1":                                  "head",
		"DELETE FROM {s}.head":                                             "head",
		"DELETE FROM {s}.log WHERE position > 10":                          "log",
		"UPDATE {s}.log SET batch = gen_random_uuid() WHERE position = 12": "log",
		"UPDATE {s}.log SET position = 14 WHERE position = 2":              "log",
	} {
		t.Run(damage, func(t *testing.T) {
			o, l := holed(t)
			sql(t, o, damage)
			_, err := l.Load(t.Context(), false, ignore)
			wantCorrupt(t, "Load", err)
			assert.Fails(t, err, o.Name+"."+table)
			wantCorrupt(t, "Scan", l.Scan(t.Context(), drivers.ScanOptions{}, ignore))
			if table != "ledger" {
				_, err = l.ReadIndex(t.Context())
				wantCorrupt(t, "ReadIndex", err)
			}
			assert.Equal(t, strings.Contains(findings(t, l), o.Name+"."+table), true)
		})
	}
}

// A scrubbed row that has come back is no part of the log.
func TestRowComesBack(t *testing.T) {
	o, l := holed(t)
	sql(t, o, "CREATE TABLE {s}.saved AS SELECT * FROM {s}.log WHERE position = 2")
	assert.OK(t, l.Scrub(t.Context(), []int64{2}))
	sql(t, o, "INSERT INTO {s}.log SELECT * FROM {s}.saved")
	var positions []int64
	_, err := l.Load(t.Context(), true, func(entries []drivers.Entry) error {
		for _, e := range entries {
			positions = append(positions, e.Position)
		}
		return nil
	})
	assert.OK(t, err)
	assert.Equal(t, fmt.Sprint(positions), "[1 4 6 7 8 9 10 11 12]")
	assert.Equal(t, errors.Is(l.Values(t.Context(), []int64{2}, make([][]byte, 1)), drivers.ErrScrubbed), true)
	assert.Equal(t, strings.Contains(findings(t, l), "position 2 was scrubbed"), true)
}

// The head row learns where the log ends, so that the next start notices the loss of the last batch.
func TestLastBatchVanishes(t *testing.T) {
	o := place(t)
	l := idle(t, o)
	addPairs(t, l, 2)
	l.noteEnd(context.Background())
	sql(t, o, "DELETE FROM {s}.log WHERE position > 2")
	_, err := Open(t.Context(), o)
	wantCorrupt(t, "Open", err)
}
