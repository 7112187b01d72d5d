package destination

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func fileNames(t *testing.T, dir string) (names []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func write(t *testing.T, path string) {
	t.Helper()
	if err := os.WriteFile(path, []byte("content"), 0o600); err != nil {
		t.Fatal(err)
	}
}

// reading is an io.Reader that calls the function and returns its error.
type reading func() error

func (r reading) Read([]byte) (int, error) { return 0, r() }

func TestDir(t *testing.T) {
	path := filepath.Join(t.TempDir(), "backups")
	d, err := OpenDir(path)
	if err != nil {
		t.Fatal(err)
	}
	if got := fileNames(t, path); len(got) > 0 {
		t.Errorf("a directory that was opened has %q", got)
	}
	b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: 7}
	// The backup must be invisible during Put.
	content := io.MultiReader(strings.NewReader("cont"), reading(func() error {
		all, err := d.List(t.Context())
		if err != nil || len(all) > 0 {
			t.Errorf("List during Put returned %v, want none: %v", all, err)
		}
		// A concurrent sweep must not remove the incomplete file.
		if err := d.Sweep(t.Context(), 7); err != nil {
			t.Error(err)
		}
		return io.EOF
	}), strings.NewReader("ent"))
	if err := d.Put(t.Context(), b, content); err != nil {
		t.Fatal(err)
	}
	if got := fileNames(t, path); !slices.Equal(got, []string{b.Name()}) {
		t.Errorf("got files %q, want only the backup", got)
	}
	r, err := d.Open(t.Context(), b.Name())
	if err != nil {
		t.Fatal(err)
	}
	data, err := io.ReadAll(r)
	if err = errors.Join(err, r.Close()); err != nil || string(data) != "content" {
		t.Errorf("read %q with error %v, want content", data, err)
	}
	if all, err := d.List(t.Context()); err != nil || len(all) != 1 || all[0] != b {
		t.Errorf("List() = %+v, %v; want only the new backup", all, err)
	}
	for range 2 {
		if err := d.Remove(t.Context(), b.Name()); err != nil {
			t.Error(err)
		}
	}
	if got := fileNames(t, path); len(got) > 0 {
		t.Errorf("got files %q, want none", got)
	}
}

// TestDirPutFails checks that a failed, cancelled or short Put leaves no file.
func TestDirPutFails(t *testing.T) {
	b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: 7}
	full := errors.New("full")
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for name, c := range map[string]struct {
		ctx  context.Context
		r    io.Reader
		want error
	}{
		"fails": {t.Context(), io.MultiReader(strings.NewReader("cont"), reading(func() error { return full })), full},
		"short": {t.Context(), strings.NewReader("cont"), ErrShort},
		"ended": {ended, strings.NewReader("content"), context.Canceled},
	} {
		d, err := OpenDir(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		if err := d.Put(c.ctx, b, c.r); !errors.Is(err, c.want) {
			t.Errorf("%s: Put returned the wrong error: %v", name, err)
		}
		if got := fileNames(t, d.path); len(got) > 0 {
			t.Errorf("%s: got files %q, want none", name, got)
		}
	}
}

// TestDirSweep checks that incomplete files are removed, unless they are locked or belong to another cluster.
func TestDirSweep(t *testing.T) {
	dir := t.TempDir()
	own, other := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42}, Snapshot{Cluster: 8, Time: at("2026-11-26T02:00:00Z"), Revision: 42}
	keep := []string{own.Name(), other.Name(), other.Name() + ".1" + partSuffix, own.Name() + ".3" + partSuffix, "x" + partSuffix, "keelson-7" + partSuffix}
	for _, name := range append(keep, own.Name()+".1"+partSuffix, own.Name()+".2"+partSuffix) {
		write(t, filepath.Join(dir, name))
	}
	held, err := os.Open(filepath.Join(dir, own.Name()+".3"+partSuffix))
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	if err := syscall.Flock(int(held.Fd()), syscall.LOCK_EX); err != nil {
		t.Fatal(err)
	}
	d := NewReadDir(dir)
	if err := d.Sweep(t.Context(), 7); err != nil {
		t.Error(err)
	}
	slices.Sort(keep)
	if got := fileNames(t, dir); !slices.Equal(got, keep) {
		t.Errorf("there are\n%q, want\n%q", got, keep)
	}
	if all, err := d.List(t.Context()); err != nil || len(all) != 2 {
		t.Errorf("List() = %+v, %v; want 2 backups", all, err)
	}
}

// TestDirSweepProbes checks that only old, empty probe files are removed. A probe file tests whether the directory is writable.
func TestDirSweepProbes(t *testing.T) {
	dir := t.TempDir()
	for _, c := range []struct {
		name, content string
		age           time.Duration
	}{{".keelson-1.part", "", 2 * time.Hour}, {".keelson-2.part", "", time.Minute}, {".keelson-3.part", "content", 2 * time.Hour}, {".other-4.part", "", 2 * time.Hour}} {
		path := filepath.Join(dir, c.name)
		then := time.Now().Add(-c.age)
		if err := errors.Join(os.WriteFile(path, []byte(c.content), 0o600), os.Chtimes(path, then, then)); err != nil {
			t.Fatal(err)
		}
	}
	if err := NewReadDir(dir).Sweep(t.Context(), 7); err != nil {
		t.Error(err)
	}
	if got := fileNames(t, dir); !slices.Equal(got, []string{".keelson-2.part", ".keelson-3.part", ".other-4.part"}) {
		t.Errorf("got files %q, want all but .keelson-1.part", got)
	}
}

func TestOpenDirRefused(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	write(t, file)
	for _, path := range []string{file, filepath.Join(file, "below"), "/proc/keelson", filepath.Join(t.TempDir(), "nowhere", "backups")} {
		if _, err := OpenDir(path); err == nil {
			t.Errorf("%s was taken for a directory that can be written", path)
		}
		if _, err := NewWriteDir(path).List(t.Context()); err == nil {
			t.Errorf("%s was taken for a directory that can be written, when it was listed", path)
		}
		if err := NewWriteDir(path).Put(t.Context(), Snapshot{}, strings.NewReader("")); err == nil {
			t.Errorf("Put to %s succeeded, want an error", path)
		}
	}
}

// TestNewWriteDir checks that the directory is created on first use.
func TestNewWriteDir(t *testing.T) {
	above := t.TempDir()
	d := NewWriteDir(filepath.Join(above, "backups"))
	if got := fileNames(t, above); len(got) > 0 {
		t.Errorf("got files %q, want none", got)
	}
	if all, err := d.List(t.Context()); err != nil || len(all) > 0 {
		t.Errorf("List() = %v, %v; want no backups", all, err)
	}
	if got := fileNames(t, d.path); len(got) > 0 {
		t.Errorf("got files %q, want none", got)
	}
	// NewReadDir must not create the directory.
	if _, err := NewReadDir(filepath.Join(above, "other")).List(t.Context()); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("List returned %v, want ErrNotExist", err)
	}
	if got := fileNames(t, above); !slices.Equal(got, []string{"backups"}) {
		t.Errorf("got files %q, want only the directory backups", got)
	}
}

// TestDirSweepLockFails checks that a file is kept if locking fails. It also checks that the file is opened for writing, as NFS requires.
func TestDirSweepLockFails(t *testing.T) {
	path := filepath.Join(t.TempDir(), "other"+partSuffix)
	write(t, path)
	for _, c := range []struct{ lock, want error }{{syscall.ENOLCK, syscall.ENOLCK}, {syscall.EWOULDBLOCK, nil}} {
		err := removeUnlocked(path, func(f *os.File) error {
			flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
			if err != nil || flags&unix.O_ACCMODE != unix.O_RDWR {
				t.Errorf("the file is open with %x, %v", flags, err)
			}
			return c.lock
		})
		if !errors.Is(err, c.want) {
			t.Errorf("lock error %v: unexpected result of removeUnlocked: %v", c.lock, err)
		}
		if _, err := os.Stat(path); err != nil {
			t.Errorf("lock error %v: the file must still exist: %v", c.lock, err)
		}
	}
}
