package sqlite

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// sampleEnd is the last position of sampleLog. Every third position below sampleMark is scrubbed, and so is sampleMark.
const sampleEnd, sampleMark = 120, 90

// sampleLog returns the path of a closed log, and its rows. Each value begins with its position, and every tenth has pages of its own.
func sampleLog(t *testing.T) (path string, rows []Row) {
	t.Helper()
	l := openLog(t, Options{Lazy: true, PageSize: 1024})
	var scrubbed []int64
	for p := int64(1); p <= sampleEnd; p += 4 {
		b := newBatch(4, nil)
		for i := range int64(4) {
			if b.Entries[i].Value = fmt.Appendf(nil, "value %d;", p+i); (p+i)%10 == 0 {
				b.Entries[i].Value = append(b.Entries[i].Value, bytes.Repeat([]byte("x"), 3000)...)
			}
			if (p+i)%3 == 0 && p+i <= sampleMark {
				scrubbed = append(scrubbed, p+i)
			}
		}
		assert.OK(t, l.AppendAll(t.Context(), l.Bounds().End, []Marked{{Batch: b, Mark: Mark{byte(p)}}}))
	}
	assert.OK(t, l.Scrub(t.Context(), scrubbed))
	rows, err := allRows(t, l)
	assert.OK(t, err, l.Close())
	return l.Path(), rows
}

func allRows(t *testing.T, l *Log) (rows []Row, err error) {
	err = l.Rows(t.Context(), 0, l.Bounds().End.Position, func(part []Row) error { rows = append(rows, part...); return nil })
	return rows, err
}

func wantRows(t *testing.T, l *Log, want []Row) {
	t.Helper()
	if got, err := allRows(t, l); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("the %d rows differ from the %d that were written, or: %v", len(got), len(want), err)
	}
}

// openDamaged opens a log that need not pass a check.
func openDamaged(t *testing.T, path string) *Log {
	t.Helper()
	l, err := Open(t.Context(), Options{Path: path, Lazy: true, Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, l.Close()) })
	return l
}

// runSQL changes a closed log behind the driver's back.
func runSQL(t *testing.T, path, sql string) {
	t.Helper()
	c, err := connect(connOptions{path: path, cache: 1 << 20, vfs: "unix-excl"})
	assert.OK(t, err)
	assert.OK(t, c.exec(sql), c.close())
}

func scanError(t *testing.T, l *Log, opts drivers.ScanOptions) error {
	return l.Scan(t.Context(), opts, func([]drivers.Entry) error { return nil })
}

func wantDamagedValues(t *testing.T, err error, positions ...int64) {
	t.Helper()
	if d, ok := errors.AsType[*drivers.DamagedValues](err); !ok || !slices.Equal(d.Positions, positions) {
		t.Errorf("got %v, want damaged values at %v", err, positions)
	}
}

// breakChain makes the pages of the value at position 100 unreadable.
func breakChain(t *testing.T, path string) {
	t.Helper()
	data := []byte(readFile(t, path))
	at := bytes.Index(data, []byte("value 100;")) + len("value 100;")
	for data[at] == 'x' {
		at++
	}
	data[at] = 0x7f // the first byte of the number of the value's next page
	assert.OK(t, os.WriteFile(path, data, 0o600))
}

func TestDamagedValueStaysSmall(t *testing.T) {
	for name, damage := range map[string]func(*testing.T, string){
		"a changed value": func(t *testing.T, path string) { runSQL(t, path, "UPDATE log SET value = x'39' WHERE position = 100") },
		"another row's value": func(t *testing.T, path string) {
			runSQL(t, path, "UPDATE log SET value = (SELECT value FROM log WHERE position = 110) WHERE position = 100")
		},
		"unreadable pages": breakChain,
	} {
		t.Run(name, func(t *testing.T) {
			path, rows := sampleLog(t)
			damage(t, path)
			l := openDamaged(t, path)
			values := make([][]byte, 3)
			wantDamagedValues(t, l.Values(t.Context(), []int64{101, 100, 1}, values), 100)
			if string(values[0]) != "value 101;" || values[1] != nil || string(values[2]) != "value 1;" {
				t.Errorf("got the values %q", values)
			}
			assert.OK(t, scanError(t, l, drivers.ScanOptions{}), scanError(t, l, drivers.ScanOptions{Values: true, After: 100}))
			wantDamagedValues(t, scanError(t, l, drivers.ScanOptions{Values: true}), 100)
			i := slices.IndexFunc(rows, func(r Row) bool { return r.Position == 100 })
			wantDamagedValues(t, l.Follow(t.Context(), drivers.End{Position: 96, Batch: closingOf(rows[i-4].Closing).id}, nil), 100)
			rows[i].Value, rows[i].Damaged = nil, true
			var got []drivers.Entry
			assert.OK(t, l.Scan(t.Context(), drivers.ScanOptions{Values: true, Damaged: true}, func(es []drivers.Entry) error {
				got = append(got, es...)
				return nil
			}))
			if !slices.EqualFunc(got, rows, func(e drivers.Entry, r Row) bool { return reflect.DeepEqual(e, r.entry()) }) {
				t.Error("a scan past the damage returns other entries")
			}

			// A copy does not make the value intact.
			c, err := NewCopy(filepath.Join(t.TempDir(), "copy.db"), Options{})
			assert.OK(t, err)
			assert.OK(t, l.Rows(t.Context(), 0, sampleEnd, c.Write), c.Finish(sampleMark, l.Bounds().End), l.Close())
			wantRows(t, openDamaged(t, c.path), rows)

			// A scrub ends the damage.
			l = openDamaged(t, path)
			assert.OK(t, l.Scrub(t.Context(), []int64{99, 100, 101}), l.Close())
			wantRows(t, openDamaged(t, path), slices.Delete(rows, i-1, i+2))
		})
	}
}

// largeDamage has changes that leave the rest of the log in doubt. Position 41 is below the scrub mark.
var largeDamage = []string{
	"DELETE FROM log WHERE position = 41",
	"DELETE FROM log WHERE position = 1",
	"DELETE FROM log WHERE position = 101",
	"UPDATE log SET position = 42 WHERE position = 41",
	"UPDATE log SET meta = x'39' WHERE position = 41",
	"UPDATE log SET kind = 9 WHERE position = 41",
	"UPDATE log SET batch = NULL WHERE position = 41",
	"UPDATE log SET batch = substr(batch, 9) WHERE position = 44",
	"UPDATE log SET batch = substr(batch, 1, 8) WHERE position = 44",
}

func TestLargeDamageIsNoticed(t *testing.T) {
	for _, sql := range largeDamage {
		path, _ := sampleLog(t)
		runSQL(t, path, sql)
		l := openDamaged(t, path)
		if err := scanError(t, l, drivers.ScanOptions{Damaged: true}); !errors.Is(err, drivers.ErrCorrupt) || len(findings(t, l)) == 0 {
			t.Errorf("%s: a scan returns %v, and Check finds %q", sql, err, findings(t, l))
		}
	}
	for _, sql := range []string{
		"DELETE FROM log WHERE position > 116", "DELETE FROM ledger", "UPDATE head SET unchecked = 120", "UPDATE head SET scrubbed = 91",
		"PRAGMA user_version = 2",
	} {
		path, _ := sampleLog(t)
		runSQL(t, path, sql)
		for _, readOnly := range []bool{true, false} {
			if _, err := Open(t.Context(), Options{Path: path, ReadOnly: readOnly}); !errors.Is(err, drivers.ErrCorrupt) {
				t.Errorf("%s: got %v, want ErrCorrupt", sql, err)
			}
		}
	}
}

// A scrubbed put that came back would outlive its tombstone.
func TestScrubbedRowStaysAway(t *testing.T) {
	path, rows := sampleLog(t)
	l := openDamaged(t, path)
	assert.OK(t, l.Scrub(t.Context(), []int64{1}), l.transact(func(w *writer) error { return errors.Join(w.inserter.put(rows[0]), w.inserter.flush()) }))
	wantRows(t, l, rows[1:])
	if err := l.Values(t.Context(), []int64{1}, make([][]byte, 1)); !errors.Is(err, drivers.ErrScrubbed) || len(findings(t, l)) != 1 {
		t.Errorf("Values returns %v, and Check finds %q", err, findings(t, l))
	}
}

func TestHealing(t *testing.T) {
	for _, sql := range append([]string{"UPDATE log SET value = x'39' WHERE position = 41"}, largeDamage...) {
		path, rows := sampleLog(t)
		other := filepath.Join(t.TempDir(), "other.db")
		assert.OK(t, os.WriteFile(other, []byte(readFile(t, path)), 0o600))
		runSQL(t, path, sql)
		l, source, lies := openDamaged(t, path), openDamaged(t, other), true
		l.HealFrom(func(ctx context.Context, positions []int64) []Row {
			rows, err := source.SoundRows(ctx, positions)
			if assert.OK(t, err); lies {
				rows[0].Value = []byte("wrong")
			}
			return rows
		})
		if err := scanError(t, l, drivers.ScanOptions{Values: true}); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s: with a source of bad rows, a scan returns %v", sql, err)
		}
		lies = false
		value := make([][]byte, 1)
		if err := l.Values(t.Context(), []int64{41}, value); err != nil || string(value[0]) != "value 41;" {
			t.Errorf("%s: got %q, %v", sql, value[0], err)
		}
		wantRows(t, l, rows)
		if healed := l.Integrity().Healed; healed != 1 {
			t.Errorf("%s: %d rows were healed", sql, healed)
		}
		assert.OK(t, l.Close())
		wantRows(t, openDamaged(t, path), rows)
	}
}

// A batch that changes in memory after Seal gets no valid checksums. Nor does a row that changes on its way into a copy.
func TestDamageBeforeTheFile(t *testing.T) {
	l, m := openLog(t, Options{}), Marked{Batch: newBatch(1, []byte("replicas=1"))}
	m.Seal(0)
	m.Batch.Entries[0].Value[9] = '9'
	assert.OK(t, l.AppendAll(t.Context(), drivers.End{}, []Marked{m}))
	wantDamagedValues(t, l.Values(t.Context(), []int64{1}, make([][]byte, 1)), 1)
	c, err := NewCopy(filepath.Join(t.TempDir(), "copy.db"), Options{})
	assert.OK(t, err)
	if err := errors.Join(c.Write(m.Rows(0)), c.Abort()); !errors.Is(err, drivers.ErrCorrupt) {
		t.Errorf("got %v, want ErrCorrupt", err)
	}
}

// TestFlippedBits flips a bit in a byte that is in use. The log must then be whole, or say that it is not.
func TestFlippedBits(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	path, rows := sampleLog(t)
	whole, noticed := []byte(readFile(t, path)), 0
	for range sweep.Count(600) {
		at := r.IntN(len(whole))
		for whole[at] == 'x' || whole[at] == 0 && r.IntN(20) > 0 {
			at = r.IntN(len(whole))
		}
		data := bytes.Clone(whole)
		data[at] ^= 1 << r.IntN(8)
		assert.OK(t, os.WriteFile(path, data, 0o600))
		l, err := Open(t.Context(), Options{Path: path, ReadOnly: true, Readers: 1})
		if err != nil {
			noticed++
			continue
		}
		got, err := allRows(t, l)
		if err != nil || slices.ContainsFunc(got, func(r Row) bool { return r.Damaged }) {
			noticed++
		} else if !reflect.DeepEqual(got, rows) {
			t.Errorf("after a flip in byte %d, the rows differ in silence", at)
		}
		for _, row := range rows {
			value := make([][]byte, 1)
			err := l.Values(t.Context(), []int64{row.Position}, value)
			if err == nil && !bytes.Equal(value[0], row.Value) || errors.Is(err, drivers.ErrScrubbed) {
				t.Errorf("after a flip in byte %d, position %d has %q, %v", at, row.Position, value[0], err)
			}
		}
		assert.OK(t, l.Close())
	}
	if noticed < sweep.Count(300) {
		t.Errorf("only %d flips have hit something", noticed)
	}
}

// Fill succeeds only where Values would, and only if each slot fits.
func TestFill(t *testing.T) {
	for _, older := range []bool{false, true} {
		path, rows := sampleLog(t)
		if older {
			toSchema2(t, path)
		} else {
			runSQL(t, path, "UPDATE log SET value = CAST('value 9;' AS BLOB) WHERE position = 1")
		}
		l := openDamaged(t, path)
		var positions []int64
		var slots [][]byte
		for _, row := range slices.Backward(rows[1:]) {
			positions, slots = append(positions, row.Position), append(slots, make([]byte, len(row.Value)))
		}
		ok := l.Fill(t.Context(), positions, slots)
		if slices.Reverse(slots); !ok || !slices.EqualFunc(slots, rows[1:], func(slot []byte, r Row) bool { return bytes.Equal(slot, r.Value) }) {
			t.Errorf("the slots do not have the values; Fill says %v", ok)
		}
		fills := func(position int64, size int) bool {
			return l.Fill(t.Context(), []int64{position}, [][]byte{make([]byte, size)})
		}
		if fills(2, 7) || fills(2, 9) || fills(3, 8) || fills(sampleEnd+1, 0) || fills(1, 8) != older {
			t.Error("Fill takes a slot of another size, a row that is not there, or a changed value")
		}
	}
}
