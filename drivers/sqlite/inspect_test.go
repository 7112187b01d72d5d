package sqlite

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// leaveWAL creates the files that an older Keelson version leaves behind when it is killed. The last entries are in a -wal file.
func leaveWAL(t *testing.T, path string) *model {
	t.Helper()
	g := &model{}
	made := filepath.Join(t.TempDir(), "log.db")
	l, err := Open(t.Context(), Options{Path: made, Lazy: true, PageSize: 1024})
	if err != nil {
		t.Fatal(err)
	}
	appendTo := func(do func([]Marked) error) {
		batches := []Marked{{Batch: newBatch(20, make([]byte, 500))}, {Batch: newBatch(2, nil)}}
		if err := do(batches); err != nil {
			t.Fatal(err)
		}
		g.appendAll(batches)
	}
	for range 10 {
		appendTo(func(b []Marked) error { return l.AppendAll(t.Context(), g.end, b) })
	}
	assert.OK(t, l.Close())
	toSchema2(t, made)
	c, err := connect(connOptions{path: made, cache: 1 << 20, vfs: "unix-excl"})
	if err != nil {
		t.Fatal(err)
	}
	w := &writer{conn: c}
	if err := w.prepare(); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		appendTo(func(b []Marked) error {
			assert.OK(t, w.beginClean())
			first := b[0].Rows(g.end.Position)
			for _, row := range append(first, b[1].Rows(g.end.Position+int64(len(first)))...) {
				row.Checked = false
				assert.OK(t, w.inserter.put(row))
			}
			return errors.Join(w.inserter.flush(), w.commit.run())
		})
	}
	copyFiles(t, made, path, "", "-wal")
	if err := c.close(); err != nil {
		t.Fatal(err)
	}
	return g
}

// leaveJournal creates the database and journal of an interrupted save, and returns the expected content.
func leaveJournal(t *testing.T, path string) *model {
	t.Helper()
	g, broken := &model{}, false
	l, d := openOnDisk(t, Options{Lazy: true})
	for range 2 {
		for range 20 {
			b := newBatch(20, make([]byte, 500))
			if err := l.Append(t.Context(), l.Bounds().End, b); err != nil {
				t.Fatal(err)
			}
			if !broken {
				g.append(b)
			}
		}
		if broken {
			// Change existing pages too.
			scrubExcept(t, l, g.end, 2)
		}
		if err := l.Save(t.Context()); (err != nil) != broken {
			t.Fatal(err)
		}
		broken = true
		d.OnOp(databaseFails(disk.Sync))
	}
	copyFiles(t, l.opts.Path, path, "", "-journal")
	d.OnOp(nil)
	return g
}

// copyFiles copies a log's files as they are at this moment.
func copyFiles(t *testing.T, from, to string, suffixes ...string) {
	t.Helper()
	for _, suffix := range suffixes {
		data, err := os.ReadFile(from + suffix)
		if err == nil {
			err = os.WriteFile(to+suffix, data, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// Open recovers a crashed log, with and without ReadOnly, even through a symbolic link.
func TestCrashedLogs(t *testing.T) {
	for name, crash := range map[string]func(*testing.T, string) *model{"a journal": leaveJournal, "an older write-ahead log": leaveWAL} {
		for _, readOnly := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, ReadOnly=%v", name, readOnly), func(t *testing.T) {
				path, link := filepath.Join(t.TempDir(), "crash.db"), filepath.Join(t.TempDir(), "log.db")
				want := crash(t, path)
				if err := os.Symlink(path, link); err != nil {
					t.Fatal(err)
				}
				l, err := Open(t.Context(), Options{Path: link, ReadOnly: readOnly})
				if err != nil {
					t.Fatal(err)
				}
				if err := errors.Join(want.compare(l), l.Close()); err != nil {
					t.Error(err)
				}
				if !readOnly {
					if got := files(t, path); got != fmt.Sprintf("crash.db %d ", fileSize(t, path)) {
						t.Errorf("unexpected files: %s", got)
					}
				}
				if err := want.compareFiles(t, path); err != nil {
					t.Errorf("opened again: %v", err)
				}
			})
		}
	}
}

// Inspecting the crashed log of an older Keelson leaves its files unchanged.
func TestInspectionLeavesNothing(t *testing.T) {
	crash := filepath.Join(t.TempDir(), "log.db")
	want := leaveWAL(t, crash)
	before := files(t, crash)
	r := openLog(t, Options{Path: crash, ReadOnly: true})
	if err := errors.Join(want.compare(r), r.Close()); err != nil {
		t.Error(err)
	}
	if after := files(t, crash); after != before {
		t.Errorf("files changed from %s to %s", before, after)
	}
}

// Inspecting a crashed log in a read-only directory fails with ErrReadOnly.
func TestRecoveryNeedsWritableDirectory(t *testing.T) {
	for suffix, crash := range map[string]func(*testing.T, string) *model{"-journal": leaveJournal, "-wal": leaveWAL} {
		dir := t.TempDir()
		path := filepath.Join(dir, "log.db")
		crash(t, path)
		for name, mode := range map[string]os.FileMode{filepath.Dir(dir): 0o755, path: 0o444, path + suffix: 0o444, dir: 0o555} {
			if err := os.Chmod(name, mode); err != nil {
				t.Fatal(err)
			}
		}
		defer os.Chmod(dir, 0o700)
		unprivileged(t, func() {
			if _, err := Open(t.Context(), Options{Path: path, ReadOnly: true}); !errors.Is(err, drivers.ErrReadOnly) {
				t.Errorf("with a %s: got %v, want ErrReadOnly", suffix, err)
			}
		})
	}
}

// files lists the names and sizes of all files in the directory of path.
func files(t *testing.T, path string) (list string) {
	t.Helper()
	entries, err := os.ReadDir(filepath.Dir(path))
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		list += fmt.Sprintf("%s %d ", e.Name(), fileSize(t, filepath.Join(filepath.Dir(path), e.Name())))
	}
	return list
}
