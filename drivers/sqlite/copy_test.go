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
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/diskvfs"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// marked appends n batches that each have a Mark.
func marked(t *testing.T, l *Log, n, rows, size int) drivers.End {
	t.Helper()
	end, _ := l.LastMark()
	for range n {
		b := newBatch(rows, make([]byte, size))
		if err := l.AppendAll(t.Context(), end, []Marked{{Batch: b, Mark: markOf(b)}}); err != nil {
			t.Fatal(err)
		}
		end = drivers.End{Position: end.Position + int64(rows), Batch: b.ID}
	}
	return end
}

// copyRows copies a log's rows, up to end.Position, into a new file.
func copyRows(ctx context.Context, l *Log, path string, opts Options, end drivers.End) error {
	c, err := NewCopy(path, opts)
	if err != nil {
		return err
	}
	err = l.Rows(ctx, 0, end.Position, c.Write)
	if err == nil {
		err = c.Finish(l.state.Load().scrubbed, end)
	}
	return errors.Join(err, c.Abort())
}

// sameLog checks that a log has the given rows and bounds.
func sameLog(t *testing.T, l *Log, rows []Row, bounds drivers.Bounds) {
	t.Helper()
	if got, err := l.ReadIndex(t.Context()); err != nil || got != bounds {
		t.Errorf("the bounds are %v, %v, want %v", got, err, bounds)
	}
	got := rowsOf(t, l, 0, bounds.End.Position)
	if len(got) != len(rows) {
		t.Fatalf("%d rows, want %d", len(got), len(rows))
	}
	for i := range rows {
		if !reflect.DeepEqual(got[i], rows[i]) {
			t.Fatalf("the row at position %d differs from that at %d", got[i].Position, rows[i].Position)
		}
	}
	last, err := decodeClosing(rows[len(rows)-1].Closing)
	if err != nil {
		t.Fatal(err)
	}
	if end, mark := l.LastMark(); end != bounds.End || mark != last.mark {
		t.Errorf("the last mark is %x at %v, want %x at %v", mark, end, last.mark, bounds.End)
	}
	if err := l.Check(t.Context(), func(f string) { t.Errorf("check: %s", f) }); err != nil {
		t.Error(err)
	}
}

func TestCopy(t *testing.T) {
	l := openLog(t, Options{})
	if err := l.AppendAll(t.Context(), drivers.End{}, sizedBatches()); err != nil {
		t.Fatal(err)
	}
	marked(t, l, 100, 30, 700) // enough rows for several reads of the log and several transactions of the copy
	end := marked(t, l, 10, 3, 10)
	scrubExcept(t, l, drivers.End{Position: end.Position - 20}, 7)
	bounds, err := l.ReadIndex(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	rows := rowsOf(t, l, 0, end.Position)

	// Appends continue during the copy.
	path := filepath.Join(t.TempDir(), "copy.db")
	c, err := NewCopy(path, Options{PageSize: 2048})
	if err != nil {
		t.Fatal(err)
	}
	err = l.Rows(t.Context(), 0, end.Position, func(rs []Row) error {
		marked(t, l, 1, 2, 10)
		if _, err := Open(t.Context(), Options{Path: path}); !errors.Is(err, drivers.ErrLocked) {
			t.Errorf("open a copy in progress: got %v, want ErrLocked", err)
		}
		return c.Write(rs)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Finish(bounds.Scrubbed, end); err != nil {
		t.Fatal(err)
	}
	if err := c.Abort(); err != nil {
		t.Error(err)
	}
	if got := files(t, path); got != fmt.Sprintf("copy.db %d ", fileSize(t, path)) {
		t.Errorf("unexpected files: %s", got)
	}
	made := openLog(t, Options{Path: path})
	sameLog(t, made, rows, bounds)
	for pragma, want := range map[string]int64{"page_size": 2048, "auto_vacuum": 2, "user_version": schemaVersion} {
		if n, err := made.writer.conn.getInt("PRAGMA " + pragma); err != nil || n != want {
			t.Errorf("%s is %d, %v, want %d", pragma, n, err, want)
		}
	}
	// The copy works like any other log.
	marked(t, made, 3, 3, 100)
	scrubExcept(t, made, bounds.End, 11)
	if err := made.Defragment(t.Context()); err != nil {
		t.Error(err)
	}
	_, mark := made.LastMark()
	if err := made.Close(); err != nil {
		t.Fatal(err)
	}
	again := openLog(t, Options{Path: path})
	if _, got := again.LastMark(); got != mark || mark == (Mark{}) {
		t.Errorf("the last mark is %x, want %x", got, mark)
	}
}

// The source log may be scrubbed during a copy. The copy is valid if the scrub mark is read after all rows were copied.
func TestCopyWhileScrubbing(t *testing.T) {
	l := openLog(t, Options{})
	end := marked(t, l, 300, 20, 100)
	marked(t, l, 1, 1, 1)
	path, next := filepath.Join(t.TempDir(), "copy.db"), int64(1)
	c, err := NewCopy(path, Options{})
	if err != nil {
		t.Fatal(err)
	}
	var rows []Row
	err = l.Rows(t.Context(), 0, end.Position, func(rs []Row) error {
		rows = append(rows, rs...)
		for i := 0; i < 10 && next < end.Position; i++ { // scrub rows that are already copied, and rows that are not copied yet
			if err := l.Scrub(t.Context(), []int64{next}); err != nil {
				t.Fatal(err)
			}
			next += 250
		}
		return c.Write(rs)
	})
	if err != nil {
		t.Fatal(err)
	}
	bounds, err := l.ReadIndex(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Finish(bounds.Scrubbed, end); err != nil {
		t.Fatal(err)
	}
	if int64(len(rows)) == end.Position {
		t.Error("no hole was seen")
	}
	sameLog(t, openLog(t, Options{Path: path}), rows, drivers.Bounds{End: end, Scrubbed: bounds.Scrubbed})
}

func TestCopyOfEmptyLog(t *testing.T) {
	l, path := openLog(t, Options{}), filepath.Join(t.TempDir(), "copy.db")
	if err := copyRows(t.Context(), l, path, Options{}, drivers.End{}); err != nil {
		t.Fatal(err)
	}
	made := openLog(t, Options{Path: path})
	if bounds, err := made.ReadIndex(t.Context()); err != nil || bounds != (drivers.Bounds{}) {
		t.Errorf("got bounds %v, error %v, want those of an empty log", bounds, err)
	}
	appendBatches(t, made, 1, 1, 1)
}

func TestRowsReportsDamage(t *testing.T) {
	for name, sql := range map[string]string{
		"a hole above the mark": "DELETE FROM log WHERE position = 8",
		"a bad closing":         "UPDATE log SET batch = x'01' WHERE position = 20",
		"a kind too large":      "UPDATE log SET kind = 256 WHERE position = 7",
	} {
		l, err := Open(t.Context(), Options{Path: filepath.Join(t.TempDir(), "log.db")})
		if err != nil {
			t.Fatal(err)
		}
		appendBatches(t, l, 3, 10, 10)
		if err := l.writer.conn.exec(sql); err != nil {
			t.Fatal(err)
		}
		if err := l.Rows(t.Context(), 0, 30, func([]Row) error { return nil }); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", name, err)
		}
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Finish refuses an invalid log, and Open refuses an unfinished copy.
func TestCopyRefuses(t *testing.T) {
	l := openLog(t, Options{})
	first := marked(t, l, 1, 4, 10)
	end := marked(t, l, 1, 4, 10)
	rows := rowsOf(t, l, 0, end.Position)
	without := func(i int) []Row { return append(append([]Row(nil), rows[:i]...), rows[i+1:]...) }
	noMeta, badClosing := append([]Row(nil), rows...), append([]Row(nil), rows...)
	noMeta[2].Meta, badClosing[3].Closing = nil, []byte{1}
	for name, c := range map[string]struct {
		rows     []Row
		scrubbed int64
		end      drivers.End
	}{
		"another end":            {rows, 0, first},
		"another batch":          {rows, 0, drivers.End{Position: end.Position, Batch: first.Batch}},
		"an open end":            {rows[:6], 0, drivers.End{Position: 6}},
		"an open end with a row": {rows[:6], 0, drivers.End{Position: 6, Batch: first.Batch}},
		"nothing":                {nil, 0, end},
		"a mark at the end":      {rows, end.Position, end},
		"a negative mark":        {rows, -1, end},
		"a hole above the mark":  {without(4), 4, end},
		"a hole at first":        {rows[1:], 0, end},
		"descending":             {append(append([]Row(nil), rows...), rows[7]), 0, end},
		"no meta":                {noMeta, 0, end},
		"a bad closing":          {badClosing, 0, end},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "copy.db")
			made, err := NewCopy(path, Options{})
			if err != nil {
				t.Fatal(err)
			}
			werr := made.Write(c.rows)
			if err := made.Finish(c.scrubbed, c.end); err == nil {
				t.Error("Finish succeeded, want an error")
			} else if werr != nil && made.Write(rows[7:]) == nil {
				t.Error("Write succeeded after an error")
			}
			brokenOff := filepath.Join(t.TempDir(), "copy.db")
			data, err := os.ReadFile(path)
			if err == nil {
				err = os.WriteFile(brokenOff, data, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
			for _, readOnly := range []bool{true, false} {
				if _, err := Open(t.Context(), Options{Path: brokenOff, ReadOnly: readOnly}); !errors.Is(err, drivers.ErrForeign) {
					t.Errorf("open an unfinished copy: got %v, want ErrForeign", err)
				}
			}
			if err := made.Abort(); err != nil {
				t.Error(err)
			}
			if got := files(t, path); got != "" {
				t.Errorf("unexpected files: %s", got)
			}
			if err := made.Write(rows); !errors.Is(err, drivers.ErrClosed) {
				t.Errorf("write after Abort: got %v, want ErrClosed", err)
			}
		})
	}
	// The copy is valid even if the row at the scrub mark is missing.
	made, err := NewCopy(filepath.Join(t.TempDir(), "copy.db"), Options{})
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(made.Write(without(4)), made.Finish(5, end)); err != nil {
		t.Error(err)
	}
}

func TestCopyReplacesLeftovers(t *testing.T) {
	l := openLog(t, Options{})
	end := marked(t, l, 3, 4, 10)
	path := filepath.Join(t.TempDir(), "copy.db")
	for _, suffix := range []string{"", "-wal", "-journal", "-shm"} {
		if err := os.WriteFile(path+suffix, bytes.Repeat([]byte("incomplete copy "), 500), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	open, err := NewCopy(path, Options{})
	if err != nil {
		t.Fatal(err)
	}
	if got := files(t, path); got != fmt.Sprintf("copy.db %d ", fileSize(t, path)) {
		t.Errorf("unexpected files: %s", got)
	}
	if _, err := NewCopy(path, Options{}); !errors.Is(err, drivers.ErrLocked) {
		t.Errorf("a copy where one is being made: got %v, want ErrLocked", err)
	}
	if err := open.Abort(); err != nil {
		t.Error(err)
	}
	// NewCopy also removes a -wal file that has no database. In the second round, NewCopy replaces a finished copy.
	if err := os.WriteFile(path+"-wal", []byte("incomplete copy"), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := copyRows(t.Context(), l, path, Options{}, end); err != nil {
			t.Fatal(err)
		}
	}
	made := openLog(t, Options{Path: path})
	sameLog(t, made, rowsOf(t, l, 0, end.Position), drivers.Bounds{End: end})
	if _, err := NewCopy(path, Options{}); !errors.Is(err, drivers.ErrLocked) {
		t.Errorf("a copy where a log is open: got %v, want ErrLocked", err)
	}
	dir := filepath.Join(t.TempDir(), "dir")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := NewCopy(dir, Options{}); !errors.Is(err, drivers.ErrForeign) {
		t.Errorf("a copy where a directory is: got %v, want ErrForeign", err)
	}
}

// faultyCopy copies a log while d injects faults.
func faultyCopy(t *testing.T, l *Log, d *simdisk.Disk, path string, end drivers.End) error {
	t.Helper()
	defer d.OnOp(nil)
	c, err := NewCopy(path, Options{vfs: diskvfs.Name, WriterCache: 8 << 10})
	if err != nil {
		return err
	}
	err = l.Rows(t.Context(), 0, end.Position, func(rows []Row) error {
		for i := range rows {
			if err := c.Write(rows[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil {
		err = c.Finish(l.state.Load().scrubbed, end)
	}
	if err == nil {
		return nil
	}
	d.OnOp(nil) // the fault is over
	if aerr := c.Abort(); aerr != nil {
		t.Errorf("abort: %v", aerr)
	}
	if got := files(t, path); got != "" {
		t.Errorf("unexpected files: %s", got)
	}
	return err
}

// A power loss during a copy must leave a whole log or no log. A finished copy must survive a power loss. Each round of the test
// makes a different disk operation fail, and simulates a power loss at that point.
func TestCopyWithOneFault(t *testing.T) {
	if err := diskvfs.Register(); err != nil {
		t.Fatal(err)
	}
	l := openLog(t, Options{})
	end := marked(t, l, 40, 5, 600)
	scrubExcept(t, l, drivers.End{Position: 150}, 3)
	rows := rowsOf(t, l, 0, end.Position)
	bounds := drivers.Bounds{End: end, Scrubbed: 149}
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	failed, logs, images := 0, 0, 0
	for at, more := 0, true; more; at++ {
		n := 0
		path, image := filepath.Join(t.TempDir(), "copy.db"), t.TempDir()
		d := mountDisk(t, filepath.Dir(path), r.Uint64())
		losePower := func() {
			image = t.TempDir()
			d.Image(simdisk.PowerCut, image)
		}
		d.OnOp(func(disk.Op) error {
			if n++; n == at+1 || n == at+2 {
				losePower()
			}
			if n == at+1 {
				return []syscall.Errno{syscall.EIO, syscall.ENOSPC}[at%2]
			}
			return nil
		})
		err := faultyCopy(t, l, d, path, end)
		more = n > at
		if err != nil {
			failed++
		} else {
			losePower()
			sameLog(t, openLog(t, Options{Path: path}), rows, bounds)
		}
		// Open the files that the power loss has left.
		images++
		after, oerr := Open(t.Context(), Options{Path: filepath.Join(image, "copy.db"), ReadOnly: true, Logger: slog.New(slog.DiscardHandler)})
		switch {
		case oerr == nil:
			logs++
			sameLog(t, after, rows, bounds)
			if err := after.Close(); err != nil {
				t.Error(err)
			}
		case err == nil || !errors.Is(oerr, drivers.ErrForeign) && !errors.Is(oerr, os.ErrNotExist):
			t.Errorf("after a loss of power: %v", oerr)
		}
		if t.Failed() {
			t.Fatalf("with operation %d failing", at)
		}
	}
	if failed < 50 {
		t.Errorf("only %d copies failed", failed)
	}
	t.Logf("%d copies failed, %d of %d images are logs", failed, logs, images)
}

// RemoveCopy removes a finished copy, but not one in progress.
func TestRemoveCopy(t *testing.T) {
	l := openLog(t, Options{})
	end, path := marked(t, l, 3, 4, 10), filepath.Join(t.TempDir(), "copy.db")
	if err := RemoveCopy(path); err != nil {
		t.Errorf("remove a missing copy: %v", err)
	}
	open, err := NewCopy(path, Options{})
	if err != nil {
		t.Fatal(err)
	}
	if err := RemoveCopy(path); !errors.Is(err, drivers.ErrLocked) {
		t.Errorf("remove a copy in progress: got %v, want ErrLocked", err)
	}
	if err := errors.Join(open.Abort(), copyRows(t.Context(), l, path, Options{}, end), RemoveCopy(path)); err != nil {
		t.Error(err)
	}
	if got := files(t, path); got != "" {
		t.Errorf("unexpected files: %s", got)
	}
}
