package sqlite

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// swapFixture holds two logs with different batches at the same positions.
type swapFixture struct {
	dir, path, copyPath string
	old, new            *model
	// These are the contents of two files: the journal of the old log's last save, and the new log.
	journal, copied []byte
}

func newSwapFixture(t *testing.T) *swapFixture {
	t.Helper()
	f := &swapFixture{dir: t.TempDir(), old: &model{}, new: &model{}}
	f.path, f.copyPath = filepath.Join(f.dir, "log.db"), filepath.Join(f.dir, "log.db.copy")
	fill := func(l *Log, g *model) {
		for i := range 20 {
			m := []Marked{{Batch: newBatch(5, make([]byte, 100*i))}}
			m[0].Mark = markOf(m[0].Batch)
			if err := l.AppendAll(t.Context(), g.end, m); err != nil {
				t.Fatal(err)
			}
			g.appendAll(m)
		}
	}
	l := openLog(t, Options{Path: f.path})
	fill(l, f.old)
	d := mountDisk(t, f.dir, 1)
	defer d.Close()
	d.OnOp(func(op disk.Op) error {
		if op.Kind == disk.Remove {
			f.journal = []byte(readFile(t, op.Path))
		}
		return nil
	})
	if err := l.Scrub(t.Context(), []int64{1, 2, 3, 50, 70}); err != nil {
		t.Fatal(err)
	}
	f.old.scrub([]int64{1, 2, 3, 50, 70})
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	source := openLog(t, Options{})
	fill(source, f.new)
	if err := copyRows(t.Context(), source, f.copyPath, Options{}, f.new.end); err != nil {
		t.Fatal(err)
	}
	f.copied = []byte(readFile(t, f.copyPath))
	return f
}

// The method "which" returns "old" or "new", depending on which log is at path.
func (f *swapFixture) which(t *testing.T, path string) (string, error) {
	t.Helper()
	l, err := Open(t.Context(), Options{Path: path, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return "", err
	}
	defer l.Close()
	oldErr, newErr := f.old.compare(l), f.new.compare(l)
	switch {
	case oldErr == nil:
		return "old", nil
	case newErr == nil:
		return "new", nil
	}
	return "", errors.Join(oldErr, newErr)
}

func TestSwap(t *testing.T) {
	f := newSwapFixture(t)
	link := filepath.Join(t.TempDir(), "link.db")
	if err := os.Symlink(f.path, link); err != nil {
		t.Fatal(err)
	}
	if err := Swap(link, f.copyPath); err != nil {
		t.Fatal(err)
	}
	if got, err := f.which(t, f.path); got != "new" {
		t.Errorf("the log is the %q one (error %v), want the new one", got, err)
	}
	if info, err := os.Lstat(link); err != nil || info.Mode().IsRegular() {
		t.Errorf("Lstat of the link: got %v, error %v, want a symbolic link", info, err)
	}
	if got := files(t, f.path); got != fmt.Sprintf("log.db %d ", fileSize(t, f.path)) {
		t.Errorf("unexpected files: %s", got)
	}
	if l := openLog(t, Options{Path: link}); l.Path() != f.path {
		t.Errorf("Path returned %s, want the link's target", l.Path())
	}
}

// Swap changes nothing if the log or the copy may be incomplete.
func TestSwapRefuses(t *testing.T) {
	write := func(suffix string, data []byte) func(*testing.T, *swapFixture) {
		return func(t *testing.T, f *swapFixture) {
			if err := os.WriteFile(f.path+suffix, data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	open := func(readOnly bool) func(*testing.T, *swapFixture) {
		return func(t *testing.T, f *swapFixture) { openLog(t, Options{Path: f.path, ReadOnly: readOnly}) }
	}
	for name, c := range map[string]struct {
		prepare func(t *testing.T, f *swapFixture)
		want    error
	}{
		"a -wal":                 {write("-wal", []byte("frames")), nil},
		"an empty -wal":          {write("-wal", nil), nil},
		"a -journal":             {write("-journal", nil), nil},
		"a -wal of the copy":     {write(".copy-wal", nil), nil},
		"an open log":            {open(false), drivers.ErrLocked},
		"an inspected log":       {open(true), drivers.ErrLocked},
		"a copy that is no file": {func(t *testing.T, f *swapFixture) { f.copyPath = f.dir }, nil},
		"the same file":          {func(_ *testing.T, f *swapFixture) { f.copyPath = f.path }, drivers.ErrLocked},
		"another directory": {func(t *testing.T, f *swapFixture) {
			f.copyPath = filepath.Join(t.TempDir(), "copy.db")
			if err := os.WriteFile(f.copyPath, f.copied, 0o600); err != nil {
				t.Fatal(err)
			}
		}, nil},
		"no copy": {func(_ *testing.T, f *swapFixture) { f.copyPath += "2" }, os.ErrNotExist},
		"no log":  {func(_ *testing.T, f *swapFixture) { f.path += "2" }, os.ErrNotExist},
		"a copy being made": {func(t *testing.T, f *swapFixture) {
			c, err := NewCopy(f.copyPath, Options{})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = c.Abort() })
		}, drivers.ErrLocked},
		"a copy broken off": {func(t *testing.T, f *swapFixture) {
			c, err := NewCopy(f.copyPath, Options{})
			if err != nil {
				t.Fatal(err)
			}
			// Simulate the death of the process.
			if err := errors.Join(c.conn.close(), c.file.Close()); err != nil {
				t.Fatal(err)
			}
		}, drivers.ErrForeign},
	} {
		t.Run(name, func(t *testing.T) {
			f := newSwapFixture(t)
			path := f.path
			c.prepare(t, f)
			before := files(t, path)
			err := Swap(f.path, f.copyPath)
			if err == nil || c.want != nil && !errors.Is(err, c.want) {
				t.Errorf("Swap returned %v, want this case's error", err)
			}
			if after := files(t, path); after != before {
				t.Errorf("files changed from %s to %s", before, after)
			}
		})
	}
}

// TestSwapCrashes checks that an interrupted swap leaves the whole old log or the whole new log. It stops a swap at each step, and
// simulates a crash and many power losses there.
func TestSwapCrashes(t *testing.T) {
	seen := map[string]bool{}
	for at := range 5 {
		f := newSwapFixture(t)
		d, n := mountDisk(t, f.dir, 1), 0
		d.OnOp(func(disk.Op) error {
			if n++; n > at {
				return syscall.EIO
			}
			return nil
		})
		if err := Swap(f.path, f.copyPath); (err == nil) != (at == 4) {
			t.Fatalf("after %d steps: %v", at, err)
		}
		for range 8 {
			image := t.TempDir()
			d.Image(simdisk.PowerCut, image)
			got, err := f.which(t, filepath.Join(image, "log.db"))
			if err != nil {
				t.Errorf("after %d steps and a loss of power: %v", at, err)
			}
			seen[fmt.Sprint(at, " ", got)] = true
		}
		d.Close()
		got, err := f.which(t, f.path)
		if want := map[bool]string{false: "old", true: "new"}[at >= 3]; got != want || err != nil {
			t.Errorf("after %d steps the log is the %q one, %v", at, got, err)
		}
	}
	for _, want := range []string{"2 old", "3 old", "3 new", "4 new"} {
		if !seen[want] {
			t.Errorf("step and log %q were not seen", want)
		}
	}
	if seen["4 old"] {
		t.Error("a swap that was done was undone")
	}
	// Show that a save must sync the directory after removing its journal. Otherwise that journal can come back and corrupt the new file.
	f := newSwapFixture(t)
	if err := errors.Join(os.Rename(f.copyPath, f.path), os.WriteFile(f.path+"-journal", f.journal, 0o600)); err != nil {
		t.Fatal(err)
	}
	if got, err := f.which(t, f.path); err == nil {
		t.Errorf("the new file with the old -journal is the %s log", got)
	}
}

// Open fails if it cannot sync the directory, because the log's directory entry may not be durable.
func TestOpenFailsWithoutDirectorySync(t *testing.T) {
	path := writtenFile(t)
	dir := filepath.Dir(path)
	for name, mode := range map[string]os.FileMode{filepath.Dir(dir): 0o755, path: 0o666, dir: 0o733} {
		if err := os.Chmod(name, mode); err != nil {
			t.Fatal(err)
		}
	}
	unprivileged(t, func() {
		if _, err := Open(t.Context(), Options{Path: path}); err == nil || !strings.Contains(err.Error(), dir) {
			t.Errorf("Open returned %v, want an error that names the directory", err)
		}
	})
}
