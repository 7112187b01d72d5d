package sqlite

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// openLog opens a log that is checked and closed when the test ends.
func openLog(t *testing.T, opts Options) *Log {
	t.Helper()
	if opts.Path == "" {
		opts.Path = filepath.Join(t.TempDir(), "log.db")
	}
	l, err := Open(t.Context(), opts)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := l.Check(context.Background(), func(f string) { t.Errorf("check: %s", f) }); err != nil && !errors.Is(err, drivers.ErrClosed) {
			t.Error(err)
		}
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	})
	return l
}

// appendBatches appends n batches with the given row count and value size.
func appendBatches(t *testing.T, l *Log, n, rows, size int) drivers.End {
	t.Helper()
	bounds, err := l.ReadIndex(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	end := bounds.End
	for range n {
		b := newBatch(rows, make([]byte, size))
		if err := l.Append(t.Context(), end, b); err != nil {
			t.Fatal(err)
		}
		end = drivers.End{Position: end.Position + int64(rows), Batch: b.ID}
	}
	return end
}

// scrubExcept scrubs all positions below the end, except for multiples of the parameter "keep".
func scrubExcept(t *testing.T, l *Log, end drivers.End, keep int64) {
	t.Helper()
	var positions []int64
	for p := int64(1); p < end.Position; p++ {
		if p%keep != 0 {
			positions = append(positions, p)
		}
	}
	for i := 0; i < len(positions); i += 2000 {
		if err := l.Scrub(t.Context(), positions[i:min(i+2000, len(positions))]); err != nil {
			t.Fatal(err)
		}
	}
}

func fileSize(t *testing.T, path string) int64 {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	return info.Size()
}

func TestDefragmentPacksSparsePages(t *testing.T) {
	l := openLog(t, Options{})
	end := appendBatches(t, l, 100, 200, 100)
	scrubExcept(t, l, end, 2)
	before, inUse, err := l.Size(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	// Appends, reads and scrubs go on meanwhile.
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan int64)
	go func() {
		n := int64(0)
		for ctx.Err() == nil {
			end = appendBatches(t, l, 1, 1, 1)
			var v [1][]byte
			if err := l.Values(t.Context(), []int64{2}, v[:]); err != nil {
				t.Error(err)
			}
			if end.Position%16 == 0 {
				if err := l.Scrub(t.Context(), []int64{4 * end.Position / 16}); err != nil {
					t.Error(err)
				}
			}
			n++
		}
		done <- n
	}()
	err = l.Defragment(t.Context())
	cancel()
	if n := <-done; n == 0 {
		t.Error("nothing was appended meanwhile")
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Defragment(t.Context()); err != nil {
		t.Fatal(err)
	}
	after, inUseAfter, err := l.Size(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	// Expect the file to shrink to about half its size: half of the rows are gone, and each page was full at first.
	if after != inUseAfter || after > before*6/10 || inUseAfter > inUse*8/10 {
		t.Errorf("%d bytes, %d in use, became %d and %d", before, inUse, after, inUseAfter)
	}
	if size := fileSize(t, l.opts.Path) - trailerBytes; size != after {
		t.Errorf("the file has %d bytes and should have %d", size, after)
	}
}

func TestDefragmentLeavesFullPagesAlone(t *testing.T) {
	l := openLog(t, Options{})
	end := appendBatches(t, l, 100, 200, 100)
	scrubExcept(t, l, end, 2)
	if err := l.Defragment(t.Context()); err != nil {
		t.Fatal(err)
	}
	r, err := l.nextRun(t.Context(), 0)
	if err != nil || !l.mayBeSparse(r) {
		t.Fatalf("nextRun returned %v, error %v, want a range that may be sparse", r, err)
	}
	gained, written, err := l.writer.pack(l.state.Load(), r)
	if err != nil || written < packBytes {
		t.Fatalf("%d bytes rewritten, error %v, want at least packBytes", written, err)
	}
	if gained*packGain >= written/l.saver.pageSize {
		t.Errorf("rewriting %d bytes again gains %d pages", written, gained)
	}
	if err := l.abandon(); err != nil {
		t.Fatal(err)
	}
}

// findings returns the problems that Check reports. The test fails if Check blocks saves while it calls its callback.
func findings(t *testing.T, l *Log) (found []string) {
	t.Helper()
	err := l.Check(t.Context(), func(f string) {
		found = append(found, f)
		if len(l.checking) > 0 || !l.gate.TryLock() {
			t.Errorf("%q is reported inside a read transaction", f)
			return
		}
		l.gate.Unlock()
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

func TestCheckFindsBadRows(t *testing.T) {
	for name, sql := range map[string]string{
		"a hole above the mark":   "DELETE FROM log WHERE position = 8",
		"a row at zero":           "INSERT INTO log VALUES (0, 1, NULL, x'00', x'')",
		"an open end":             "UPDATE log SET batch = NULL WHERE position = 30",
		"a bad closing":           "UPDATE log SET batch = x'01' WHERE position = 20",
		"an id twice":             "UPDATE log SET batch = (SELECT batch FROM log WHERE position = 10) WHERE position = 20",
		"a mark at the end":       "UPDATE head SET scrubbed = 30",
		"no mark":                 "DELETE FROM head",
		"an entry without a meta": "UPDATE log SET meta = x'' WHERE position = 7",
		"a kind too large":        "UPDATE log SET kind = 256 WHERE position = 7",
	} {
		t.Run(name, func(t *testing.T) {
			l, err := Open(t.Context(), Options{Path: filepath.Join(t.TempDir(), "log.db")})
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			appendBatches(t, l, 3, 10, 10)
			if err := l.Check(t.Context(), func(f string) { t.Errorf("found in a sound log: %s", f) }); err != nil {
				t.Fatal(err)
			}
			if err := l.writer.conn.exec(sql); err != nil {
				t.Fatal(err)
			}
			found := findings(t, l)
			if len(found) != 1 {
				t.Errorf("Check reported %q, want exactly one finding", found)
			}
		})
	}
}

func TestCheckFindsADamagedPage(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log.db")
	l, err := Open(t.Context(), Options{Path: path})
	if err != nil {
		t.Fatal(err)
	}
	appendBatches(t, l, 10, 10, 3000)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	clear(data[len(data)/2 : len(data)/2+8192])
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	if l, err = Open(t.Context(), Options{Path: path, ReadOnly: true}); err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if len(findings(t, l)) == 0 {
		t.Error("Check did not report the damaged page")
	}
}

// A page check is interrupted by a call of Save, and also by a full WAL.
func TestSaveInterruptsCheck(t *testing.T) {
	for name, save := range map[string]func(l *Log) error{
		"Save":               func(l *Log) error { return l.Save(t.Context()) },
		"too much in memory": func(l *Log) error { appendBatches(t, l, stopLimit, 1, 1100); return nil },
	} {
		t.Run(name, func(t *testing.T) {
			l := openLog(t, Options{Lazy: true, CheckpointBytes: 1024, PageSize: 1024})
			appendBatches(t, l, 1, 1, 100)
			l.checking <- struct{}{} // simulate a page check
			ended := make(chan struct{})
			go func() {
				<-l.interruptCheck
				close(ended)
				<-l.checking
			}()
			if err := save(l); err != nil {
				t.Error(err)
			}
			<-ended
		})
	}
}

// A small file keeps 16 MiB of free pages for later appends. The log releases those pages when the scrubs have stopped.
func TestReserveOfFreePages(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := openLog(t, Options{Lazy: true})
		scrubExcept(t, l, appendBatches(t, l, 24, 100, 10_000), 1000)
		go l.vacuumer(t.Context())
		for _, want := range []int64{16, 0} {
			time.Sleep(reserveTime * 2 / 3)
			if total, inUse, err := l.Size(t.Context()); err != nil || (total-inUse+vacuumBytes)>>20 != want {
				t.Errorf("%d bytes are free, %v; want about %d MiB", total-inUse, err, want)
			}
		}
	})
}

// Background vacuuming pauses during a page check, so that it does not interrupt the check.
func TestNoVacuumDuringCheck(t *testing.T) {
	l := openLog(t, Options{Lazy: true, CheckpointBytes: 16 << 10, FreePages: 1})
	end := appendBatches(t, l, 40, 50, 1000)
	scrubExcept(t, l, end, 1000)
	l.checking <- struct{}{} // simulate a page check
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if err := l.releaseFreePages(ctx, 0); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("vacuum did not wait for the check: got %v, want DeadlineExceeded", err)
	}
	<-l.checking
	if err := l.releaseFreePages(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	total, inUse, err := l.Size(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if total-inUse >= vacuumBytes+total/100 {
		t.Errorf("after the check %d bytes of %d are in use", inUse, total)
	}
}

// A page check may start while background work waits for the writer. That work must leave the check alone.
func TestCheckThatStartsFirstIsNotInterrupted(t *testing.T) {
	for name, work := range map[string]func(*Log, context.Context){
		"vacuum": func(l *Log, ctx context.Context) { _ = l.releaseFreePages(ctx, 0) },
		"save":   func(l *Log, ctx context.Context) { _ = l.saver.run(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				l := openLog(t, Options{Lazy: true, CheckpointBytes: 4 << 10, FreePages: 1})
				scrubExcept(t, l, appendBatches(t, l, 40, 50, 1000), 1000)
				if err := l.Save(t.Context()); err != nil {
					t.Fatal(err)
				}
				appendBatches(t, l, 1, 1, 5000)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				l.token <- struct{}{}
				go work(l, ctx)
				synctest.Wait()
				l.checking <- struct{}{} // simulate a page check
				defer func() { <-l.checking }()
				l.unlockWriter()
				synctest.Wait()
				select {
				case <-l.interruptCheck:
					t.Error("the check was interrupted")
				default:
				}
			})
		})
	}
}

// A page check does not start while a writer is at work. That writer may have decided to save.
func TestCheckWaitsForWriter(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := openLog(t, Options{Lazy: true})
		l.token <- struct{}{}
		checked := make(chan error, 1)
		go func() { checked <- l.checkPages(t.Context(), func(string) {}) }()
		synctest.Wait()
		if len(checked) > 0 {
			t.Error("the check ran beside the writer")
		}
		l.unlockWriter()
		if err := <-checked; err != nil {
			t.Error(err)
		}
	})
}

// Defragment moves pages from the end of the file into free pages. The old content of those free pages must not be written to the journal.
func TestDefragmentWritesPagesOnce(t *testing.T) {
	const rows, size = 2000, 10_000
	l := openLog(t, Options{Lazy: true, CheckpointBytes: 256 << 10})
	appendBatches(t, l, 20, rows/20, size)
	var positions []int64
	for p := range int64(rows * 6 / 10) {
		positions = append(positions, p+1)
	}
	if err := errors.Join(l.Scrub(t.Context(), positions), l.Save(t.Context())); err != nil {
		t.Fatal(err)
	}
	before := written.Load()
	if err := l.Defragment(t.Context()); err != nil {
		t.Fatal(err)
	}
	if written, moved := written.Load()-before, uint64(rows-len(positions))*size; written > moved*5/4 {
		t.Errorf("%d bytes were written to move %d", written, moved)
	}
}
