package sqlite

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// The interface "small" is a disk that a test can fill up and then enlarge.
type small interface {
	open(t *testing.T, lazy bool) *Log
	more(t *testing.T) // makes room
}

const smallBytes = 2 << 20

// fullAtWrite is a simulated disk with little room.
type fullAtWrite struct{ disk *simdisk.Disk }

func (f *fullAtWrite) open(t *testing.T, lazy bool) (l *Log) {
	l, f.disk = openOnDisk(t, Options{CheckpointBytes: 256 << 10, Lazy: lazy})
	f.disk.SetFree(smallBytes)
	return l
}

func (f *fullAtWrite) more(*testing.T) { f.disk.SetFree(8 << 20) }

// fullAtSync is a simulated disk on which only syncs report ENOSPC, as on some network file systems.
type fullAtSync struct{ disk *simdisk.Disk }

func (f *fullAtSync) open(t *testing.T, lazy bool) (l *Log) {
	l, f.disk = openOnDisk(t, Options{CheckpointBytes: 256 << 10, Lazy: lazy})
	granted := map[string]int64{}
	f.disk.OnOp(func(op disk.Op) error {
		switch op.Kind {
		case disk.Remove:
			delete(granted, op.Path)
		case disk.Sync:
			growth := fileSize(t, op.Path) - granted[op.Path]
			if granted[l.Path()]+granted[l.Path()+"-journal"]+growth > smallBytes {
				return syscall.ENOSPC
			}
			granted[op.Path] += growth
		}
		return nil
	})
	return l
}

func (f *fullAtSync) more(*testing.T) { f.disk.OnOp(nil) }

// tmpfs is a real file system of a few megabytes.
type tmpfs struct{ dir string }

// mountTmpfs mounts a small tmpfs, and reports whether that succeeded.
func mountTmpfs(t *testing.T) (*tmpfs, bool) {
	t.Helper()
	f := &tmpfs{dir: t.TempDir()}
	if err := syscall.Mount("keelson-test", f.dir, "tmpfs", 0, "size=12m"); err != nil {
		t.Logf("no tmpfs, so no disk that is really full: %v", err)
		return nil, false
	}
	t.Cleanup(func() {
		if err := syscall.Unmount(f.dir, 0); err != nil {
			t.Error(err)
		}
	})
	return f, true
}

func (f *tmpfs) open(t *testing.T, lazy bool) *Log {
	if err := os.WriteFile(filepath.Join(f.dir, "filler"), make([]byte, 10<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	return openLog(t, Options{Path: filepath.Join(f.dir, "log.db"), CheckpointBytes: 256 << 10, Lazy: lazy, Logger: slog.New(slog.DiscardHandler)})
}

func (f *tmpfs) more(t *testing.T) {
	if err := os.Remove(filepath.Join(f.dir, "filler")); err != nil {
		t.Fatal(err)
	}
}

// On a full disk, no acknowledged write is lost, reads work, and Scrub and Defragment are safe to try. When space is freed,
// writes work again without a reopen.
func TestFullDisk(t *testing.T) {
	slow.Test(t)
	for _, lazy := range []bool{false, true} {
		disks := map[string]small{"at a write": &fullAtWrite{}, "at an fsync": &fullAtSync{}}
		if f, ok := mountTmpfs(t); ok {
			disks["tmpfs"] = f
		}
		for name, disk := range disks {
			t.Run(fmt.Sprintf("%s, Lazy=%v", name, lazy), func(t *testing.T) { testFullDisk(t, disk.open(t, lazy), disk) })
		}
	}
}

func testFullDisk(t *testing.T, l *Log, disk small) {
	want := model{}
	refused := 0
	try := func() {
		t.Helper()
		b := newBatch(3, make([]byte, 3000))
		err := l.Append(t.Context(), want.end, b)
		switch {
		case err == nil:
			want.append(b)
		case errors.Is(err, drivers.ErrNoSpace) && !errors.Is(err, drivers.ErrUncertain):
			refused++
		default:
			t.Fatal(err)
		}
	}
	for refused < 20 {
		try()
		if t.Failed() || len(want.entries) > 10000 {
			t.Fatalf("%d entries, %d refused", len(want.entries), refused)
		}
	}
	if len(want.entries) < 100 {
		t.Errorf("%d entries fit on the disk, want at least 100", len(want.entries))
	}
	if err := want.compare(l); err != nil {
		t.Error(err)
	}
	positions := []int64{1, 2, 3, 7}
	if err := l.Scrub(t.Context(), positions); err == nil {
		want.scrub(positions)
	} else if !errors.Is(err, drivers.ErrNoSpace) {
		t.Error(err)
	}
	if err := l.Defragment(t.Context()); err != nil && !errors.Is(err, drivers.ErrNoSpace) {
		t.Error(err)
	}
	disk.more(t)
	before := refused
	for range 100 {
		try()
	}
	if refused != before {
		t.Errorf("%d appends were refused after space was freed, want 0", refused-before)
	}
	if err := l.Defragment(t.Context()); err != nil {
		t.Error(err)
	}
	if err := want.compare(l); err != nil {
		t.Error(err)
	}
}

// While saves fail, appends succeed up to the memory limit, and are then refused. Appends work again once a save succeeds.
func TestSavesFailForLong(t *testing.T) {
	const checkpointBytes = 16 << 10
	l, d := openOnDisk(t, Options{CheckpointBytes: checkpointBytes, Lazy: true})
	d.OnOp(databaseFails(disk.Write))
	want := model{}
	var err error
	for err == nil {
		b := newBatch(1, make([]byte, 3000))
		if err = l.Append(t.Context(), want.end, b); err == nil {
			want.append(b)
		}
		if len(want.entries) > 10000 {
			t.Fatal("appends are never refused")
		}
	}
	if errors.Is(err, drivers.ErrUncertain) {
		t.Errorf("Append returned %v, want a definite failure", err)
	}
	if size := l.wal.Size(); size < hardLimit*checkpointBytes || size > (stopLimit+1)*checkpointBytes {
		t.Errorf("the write-ahead log has %d bytes", size)
	}
	if err := want.compare(l); err != nil {
		t.Error(err)
	}
	if end, _ := l.Saved(); end != (drivers.End{}) {
		t.Errorf("Saved returned %v while saves fail, want the zero End", end)
	}
	d.OnOp(nil)
	for range 10 {
		b := newBatch(1, make([]byte, 3000))
		if err := l.Append(t.Context(), want.end, b); err != nil {
			t.Fatal(err)
		}
		want.append(b)
	}
	if err := errors.Join(want.compare(l), l.Save(t.Context())); err != nil {
		t.Error(err)
	}
	if end, mark := l.Saved(); end != want.end || mark != want.mark {
		t.Errorf("Saved returned %v, want the end and Mark of the last append", end)
	}
}

// If the final save fails, Close returns the error, and the file keeps the previous save.
func TestLazyCloseFails(t *testing.T) {
	l, d := openOnDisk(t, Options{Lazy: true})
	end := appendBatches(t, l, 3, 1, 1000)
	if err := l.Save(t.Context()); err != nil {
		t.Fatal(err)
	}
	appendBatches(t, l, 3, 1, 1000)
	d.OnOp(databaseFails(disk.Sync))
	if err := l.Close(); !errors.Is(err, syscall.EIO) {
		t.Errorf("got %v, want EIO", err)
	}
	l.closeErr = nil // keep the cleanup from reporting the expected error
	d.OnOp(nil)
	after := openLog(t, Options{Path: l.opts.Path})
	if bounds, err := after.ReadIndex(t.Context()); err != nil || bounds.End != end {
		t.Errorf("the log ends at %v, %v, want %v", bounds.End, err, end)
	}
}
