package sqlite

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/diskvfs"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
)

// The WAL stays bounded under constant reads and writes, even with slow readers.
func TestWALIsBounded(t *testing.T) {
	slow.Test(t)
	const checkpointBytes = 64 << 10
	for _, background := range []bool{true, false} {
		name := map[bool]string{true: "with Run", false: "without Run"}[background]
		t.Run(name, func(t *testing.T) {
			l := openLog(t, Options{CheckpointBytes: checkpointBytes, Lazy: true})
			appendBatches(t, l, 10, 10, 1000)
			ctx, cancel := context.WithCancel(t.Context())
			var wg sync.WaitGroup
			if background {
				wg.Go(func() { _ = l.Run(ctx) })
			}
			read := func(fn func() error) {
				wg.Go(func() {
					for ctx.Err() == nil {
						if err := fn(); err != nil && ctx.Err() == nil {
							t.Error(err)
							return
						}
					}
				})
			}
			for range 2 {
				read(func() error {
					return l.Scan(ctx, drivers.ScanOptions{Values: true}, func([]drivers.Entry) error { return nil })
				})
				read(func() error {
					positions := make([]int64, 200)
					for i := range positions {
						positions[i] = 1 + int64(i*37%100)
					}
					return l.Values(ctx, positions, make([][]byte, len(positions)))
				})
				read(func() error { return l.Follow(ctx, drivers.End{}, func(*drivers.Batch) error { return nil }) })
			}
			// This reader blocks in its callback until the test ends.
			wg.Go(func() {
				_ = l.Scan(ctx, drivers.ScanOptions{}, func([]drivers.Entry) error {
					<-ctx.Done()
					return ctx.Err()
				})
			})
			for range 20 {
				appendBatches(t, l, 20, 10, 1000)
				if size := l.wal.Size(); size > 2*hardLimit*checkpointBytes {
					t.Errorf("the write-ahead log has %d bytes, which exceeds its limit", size)
					break
				}
			}
			cancel()
			wg.Wait()
		})
	}
}

// A scrub must raise the scrub mark first. As soon as a reader can see that a row is gone, ReadIndex must return a
// mark that covers the row.
func TestScrubMarkRisesBeforeRowsDisappear(t *testing.T) {
	var once sync.Once
	committed, looked := make(chan struct{}), make(chan struct{})
	armed := false
	if err := diskvfs.Register(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(diskvfs.OnCommit(func() {
		if armed {
			once.Do(func() {
				close(committed)
				<-looked
			})
		}
	}))
	l := openLog(t, Options{Lazy: true, vfs: diskvfs.Name})
	end := appendBatches(t, l, 3, 3, 10)
	first := end
	appendBatches(t, l, 3, 3, 10)
	armed = true
	scrubbed := make(chan error)
	go func() { scrubbed <- l.Scrub(t.Context(), []int64{first.Position + 1}) }()
	<-committed
	err := l.Follow(t.Context(), first, func(*drivers.Batch) error { return errors.New("a batch") })
	if !errors.Is(err, drivers.ErrScrubbed) {
		t.Errorf("follow: got %v, want ErrScrubbed", err)
	}
	if b, err := l.ReadIndex(t.Context()); err != nil || b.Scrubbed != first.Position+1 {
		t.Errorf("got bounds %v, error %v, want the scrub mark at the scrubbed position", b, err)
	}
	close(looked)
	if err := <-scrubbed; err != nil {
		t.Error(err)
	}
}

// The WAL stays bounded under scattered scrubs, which change one page per row.
func TestWALIsBoundedUnderScrubs(t *testing.T) {
	const checkpointBytes = 64 << 10
	l := openLog(t, Options{CheckpointBytes: checkpointBytes, Lazy: true})
	end := appendBatches(t, l, 20, 1000, 100)
	if err := l.Save(t.Context()); err != nil {
		t.Fatal(err)
	}
	before := l.wal.Size()
	var positions []int64
	for p := int64(1); p < end.Position; p += 10 {
		positions = append(positions, p)
	}
	for part := range slices.Chunk(positions, 50) {
		if err := l.Scrub(t.Context(), part); err != nil {
			t.Fatal(err)
		}
		if size := l.wal.Size(); size > max(before, (hardLimit+2)*checkpointBytes) {
			t.Fatalf("the write-ahead log has %d bytes, which exceeds its limit", size)
		}
	}
}

// SQLite lets a reader hold the write lock briefly. An append must wait instead of failing.
func TestWriterWaitsForReaders(t *testing.T) {
	l := openLog(t, Options{})
	end := appendBatches(t, l, 1, 1, 100)
	c, err := connect(connOptions{path: l.opts.Path, cache: 64 << 10, vfs: l.memvfs, wal: l.wal})
	if err != nil {
		t.Fatal(err)
	}
	if err := c.exec("BEGIN IMMEDIATE"); err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- l.Append(t.Context(), end, newBatch(1, nil)) }()
	select {
	case err := <-done:
		t.Errorf("an append while the lock is taken: %v", err)
		done <- nil
	case <-time.After(20 * time.Millisecond):
	}
	if err := c.exec("ROLLBACK"); err != nil {
		t.Error(err)
	}
	if err := <-done; err != nil {
		t.Errorf("an append that has waited: %v", err)
	}
	if err := c.close(); err != nil {
		t.Error(err)
	}
}

// A save must wait for readers of older snapshots, because they still need the pages that the save overwrites in the file.
func TestSaveWaitsForOlderReads(t *testing.T) {
	l, d := openOnDisk(t, Options{Lazy: true})
	appendBatches(t, l, 3, 1, 100)
	reading, end, saved := make(chan struct{}), make(chan struct{}), make(chan error)
	go func() {
		_ = l.read(t.Context(), func(*reader) error {
			close(reading)
			<-end
			return nil
		})
	}()
	<-reading
	appendBatches(t, l, 3, 1, 100)
	var writes atomic.Int32
	d.OnOp(func(disk.Op) error { writes.Add(1); return nil })
	go func() { saved <- l.Save(t.Context()) }()
	await.Until(t, "the save to wait for readers, or to write", func() bool {
		if !l.gate.TryRLock() { // TryRLock fails once the save waits for readers
			return true
		}
		l.gate.RUnlock()
		return writes.Load() > 0
	})
	if n := writes.Load(); n > 0 {
		t.Errorf("%d operations on the disk while somebody reads", n)
	}
	close(end)
	if err := <-saved; err != nil {
		t.Error(err)
	}
}

// A signal that the last save has outdated must not cause a save of the few changes since.
func TestOutdatedSignalSavesNothing(t *testing.T) {
	l := openLog(t, Options{Lazy: true, CheckpointBytes: 256 << 10})
	saved := appendBatches(t, l, 1, 1, 300<<10)
	if err := l.Save(t.Context()); err != nil || len(l.saver.due) != 1 {
		t.Fatalf("got %v and %d signals, want a save and one signal", err, len(l.saver.due))
	}
	appendBatches(t, l, 1, 1, 10)
	r := runLog(l)
	defer r.Close()
	for range 2 { // Run takes the second signal only after it has handled the first
		l.saver.due <- struct{}{}
	}
	if end, _ := l.Saved(); end != saved {
		t.Errorf("saved up to %v, want %v", end, saved)
	}
}

// Run saves even a single small change after SaveEvery.
func TestSaveEvery(t *testing.T) {
	l := openLog(t, Options{Lazy: true, SaveEvery: time.Millisecond})
	saved := make(chan struct{}, 1)
	l.OnSave(func(time.Duration) { wait.Nudge(saved) })
	r := runLog(l)
	defer r.Close()
	want := appendBatches(t, l, 1, 1, 10)
	await.Value(t, "a save", saved)
	if end, _ := l.Saved(); end != want {
		t.Errorf("saved up to %v, want %v", end, want)
	}
}
