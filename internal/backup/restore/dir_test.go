package restore

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// options returns the options of the named member. The remaining arguments name the other members of its cluster.
func options(t *testing.T, dir, name string, others ...string) *config.Options {
	t.Helper()
	o := config.Default()
	o.Name, o.DataDir = name, dir
	var initial []string
	for _, n := range append(others, name) {
		initial = append(initial, n+"=http://"+n+".invalid:2380")
	}
	o.InitialCluster = strings.Join(initial, ",")
	urls, err := config.ParseURLs("http://" + name + ".invalid:2380")
	if err != nil {
		t.Fatal(err)
	}
	o.AdvertisePeerURLs = urls
	return &o
}

// restoreFile restores a file as it is, or raised by a bump.
func restoreFile(t *testing.T, f *etcdfile.File, o *config.Options, bump int64) (Summary, error) {
	result, err := Target{Flags: o, Logger: discard()}.Restore(t.Context(), copying{bump: bump}.of(f).Request)
	return result.Summary, err
}

// The note that makes the members raise their revision is in the draft. So a kill cannot leave a store without it.
func TestRaiseAtStartIsPublishedWithStore(t *testing.T) {
	f := snapshotOf(t, filled(t))
	o := options(t, t.TempDir(), "a", "b")
	_, err := Target{Flags: o, Logger: discard()}.Restore(t.Context(), Request{From: source.FromFile(f, ""), AsIs: true, RaiseAtStart: true})
	assert.OK(t, err)
	assert.Equal(t, datadir.UnraisedAt(o.DataDir), f.Meta().Revision)
}

func TestDir(t *testing.T) {
	f := snapshotOf(t, filled(t))
	for _, wal := range []bool{false, true} {
		base := t.TempDir()
		o := options(t, filepath.Join(base, "deep", "data"), "a", "b", "c")
		if wal {
			o.WALDir = filepath.Join(base, "wal")
		}
		if _, err := restoreFile(t, f, o, 0); err != nil {
			t.Fatal(err)
		}
		log, err := raft.Open(t.Context(), raft.Options{Database: sqlite.Options{Path: filepath.Join(o.DataDir, "member", "keelson.db")}, Dir: datastore.Dirs(o).RaftDir(), Logger: discard()})
		if err != nil {
			t.Fatal(err)
		}
		ix := serve(t, log).Index()
		if hasRaftLog, err := raft.HasRaftLog(datastore.Dirs(o).RaftDir()); !hasRaftLog || err != nil || len(ix.Members()) != 3 || ix.Rev != f.Meta().Revision {
			t.Errorf("HasRaftLog = %v, %v with %d members at revision %d; want true, 3 members and the file's revision", hasRaftLog, err, len(ix.Members()), ix.Rev)
		}
		t.Cleanup(func() { log.Close() })
		if got := tree(t, base); bytes.Contains(got, []byte(datadir.Restoring)) {
			t.Errorf("leftover files:\n%s", got)
		}
		before := tree(t, base)
		if _, err := restoreFile(t, f, o, 0); err == nil || !strings.Contains(err.Error(), "not empty") {
			t.Errorf("non-empty directory: got %v, want a refusal", err)
		}
		if after := tree(t, base); !bytes.Equal(before, after) {
			t.Errorf("it was\n%s\nand is\n%s", before, after)
		}
	}
}

// tree lists dir and the paths under it, except SQLite's -shm and -wal files.
func tree(t *testing.T, dir string) []byte {
	t.Helper()
	var b bytes.Buffer
	err := filepath.Walk(dir, func(path string, info os.FileInfo, err error) error {
		if err == nil && !strings.HasSuffix(path, "-shm") && !strings.HasSuffix(path, "-wal") {
			b.WriteString(path + "\n")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// A single member is restored without a Raft log. An existing data directory is accepted if it is empty.
func TestDirAlone(t *testing.T) {
	f := snapshotOf(t, filled(t))
	o := options(t, t.TempDir(), "a")
	if _, err := restoreFile(t, f, o, 5); err != nil {
		t.Fatal(err)
	}
	if hasRaftLog, err := raft.HasRaftLog(datastore.Dirs(o).RaftDir()); hasRaftLog || err != nil {
		t.Errorf("HasRaftLog = %v, %v; want false, nil", hasRaftLog, err)
	}
}

// Two restores of one snapshot with default flags get different cluster IDs.
func TestDirRandomizesDefaultClusterID(t *testing.T) {
	f := snapshotOf(t, filled(t))
	clusters := map[uint64]bool{}
	for range 2 {
		o := config.Default()
		o.DataDir = t.TempDir()
		o.EnsureDefaults()
		if _, err := restoreFile(t, f, &o, 0); err != nil {
			t.Fatal(err)
		}
		path, err := datadir.DatabasePath(o.DataDir)
		if err != nil {
			t.Fatal(err)
		}
		log, err := sqlite.Open(t.Context(), sqlite.Options{Path: path, ReadOnly: true})
		if err != nil {
			t.Fatal(err)
		}
		store, err := sqllog.Open(t.Context(), sqllog.Options{Log: log, Logger: discard()})
		if err != nil {
			t.Fatal(err)
		}
		clusters[store.Index().Member().ClusterID] = true
		if err := log.Close(); err != nil {
			t.Error(err)
		}
	}
	if len(clusters) != 2 {
		t.Errorf("got cluster IDs %v, want two different IDs", clusters)
	}
}

// A failed or killed restore leaves no store, and does not block the next restore.
func TestDirInterrupted(t *testing.T) {
	f := snapshotOf(t, filled(t))
	base := t.TempDir()
	o := options(t, filepath.Join(base, "data"), "a", "b")
	o.WALDir = filepath.Join(base, "wal")
	lost, err := etcdfile.Open(saved(t, filled(t)), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	lost.Close() // so that its rows cannot be read
	fail := func(want string) {
		t.Helper()
		if _, err := restoreFile(t, lost, o, 0); err == nil {
			t.Error("a file that cannot be read was restored")
		}
		if got := string(tree(t, base)); got != want {
			t.Errorf("leftover files:\n%s", got)
		}
	}
	fail(base + "\n")
	for _, left := range []string{o.DataDir, o.WALDir} {
		if err := os.MkdirAll(filepath.Join(left, datadir.Restoring, "member"), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(left, datadir.Restoring, "member", "keelson.db"), []byte("half"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := datadir.DatabasePath(o.DataDir); err == nil || !strings.Contains(err.Error(), "restore again") {
		t.Errorf("DatabasePath after a killed restore: got %v, want a refusal", err)
	}
	fail(base + "\n" + o.DataDir + "\n" + o.WALDir + "\n")
	if _, err := restoreFile(t, f, o, 0); err != nil {
		t.Error(err)
	}
	if _, err := datadir.DatabasePath(o.DataDir); err != nil {
		t.Errorf("DatabasePath after a complete restore: %v", err)
	}
}

// A restore locks the data directory and the WAL directory. A second restore is refused and removes nothing.
func TestDirRefusesConcurrentRestore(t *testing.T) {
	f := snapshotOf(t, filled(t))
	base := t.TempDir()
	first, second, third := options(t, filepath.Join(base, "1"), "a", "b"), options(t, filepath.Join(base, "2"), "a", "b"), options(t, filepath.Join(base, "1"), "a", "b")
	first.WALDir, second.WALDir, third.WALDir = filepath.Join(base, "wal"), filepath.Join(base, "wal"), filepath.Join(base, "wal of 3")
	s, err := Target{Flags: first}.lock()
	if err != nil {
		t.Fatal(err)
	}
	before := tree(t, base)
	for _, o := range []*config.Options{first, second, third} {
		if _, err := restoreFile(t, f, o, 0); !errors.Is(err, ErrBusy) {
			t.Errorf("data dir %s, WAL dir %s: got %v, want ErrBusy", o.DataDir, o.WALDir, err)
		}
	}
	if got := tree(t, base); !bytes.Equal(got, before) {
		t.Errorf("got\n%s\nwant\n%s", got, before)
	}
	s.release()
	if _, err := restoreFile(t, f, second, 0); err != nil {
		t.Error(err)
	}
	if _, err := restoreFile(t, f, first, 0); err == nil || !strings.Contains(err.Error(), "wal-dir") {
		t.Errorf("with a --wal-dir in which there is something: %v", err)
	}
}

// A restore can go into an empty directory, a symlink to an empty directory, or the current directory.
// It must write into the existing directory, and must not replace the directory or the symlink.
func TestDirPlaces(t *testing.T) {
	f := snapshotOf(t, filled(t))
	for name, c := range map[string]struct {
		made, data, wal string
		linked          bool
	}{
		"empty":         {"d d/lost+found w", "d", "w", false},
		"symlinks":      {"d w", "link to d", "link to w", true},
		"current":       {"w", ".", "w", false},
		"within":        {"d d/wal", "d", "d/wal", false},
		"within, new":   {"", "d", "d/wal", false},
		"above a link":  {"d", "link to d/data", "link to d/wal", true},
		"with a detour": {"d", "d/../x/", "./w/.", false},
	} {
		base := t.TempDir()
		t.Chdir(base)
		for dir := range strings.FieldsSeq(c.made) {
			if err := os.Mkdir(dir, 0o700); err != nil {
				t.Fatal(err)
			}
		}
		if c.linked {
			if err := errors.Join(os.Symlink("d", "link to d"), os.Symlink(filepath.Join(base, "w"), "link to w")); err != nil {
				t.Fatal(err)
			}
		}
		there := map[string]os.FileInfo{}
		for _, path := range append(strings.Fields(c.made), "link to d", "link to w") {
			if info, err := os.Lstat(path); err == nil {
				there[path] = info
			}
		}
		o := options(t, c.data, "a", "b")
		o.WALDir = c.wal
		if _, err := restoreFile(t, f, o, 0); err != nil {
			t.Errorf("%s: the restore failed: %v", name, err)
			continue
		}
		hasRaftLog, err := raft.HasRaftLog(filepath.Join(c.wal, "raft"))
		if _, serr := os.Stat(filepath.Join(c.data, "member", "keelson.db")); serr != nil || err != nil || !hasRaftLog {
			t.Errorf("%s: database error %v, Raft log exists %v, error %v; want a database and a Raft log", name, serr, hasRaftLog, err)
		}
		for path, info := range there {
			if now, err := os.Lstat(path); err != nil || !os.SameFile(info, now) {
				t.Errorf("%s: %s was replaced (error %v)", name, path, err)
			}
		}
		if got := tree(t, base); bytes.Contains(got, []byte(datadir.Restoring)) {
			t.Errorf("%s: leftover files:\n%s", name, got)
		}
	}
}

// A restore refuses unusable paths before it creates anything.
func TestDirRefused(t *testing.T) {
	f := snapshotOf(t, filled(t))
	base := t.TempDir()
	t.Chdir(base)
	if err := errors.Join(os.Symlink("nothing", "dangling"), os.Mkdir("d", 0o700), os.WriteFile("file", nil, 0o600), os.Mkdir("full", 0o700), os.Mkdir("full/member", 0o700)); err != nil {
		t.Fatal(err)
	}
	before := tree(t, base)
	for _, c := range []struct{ data, wal, text string }{
		{"dangling", "", "symlink to a missing file"},
		{"d", "dangling", "symlink to a missing file"},
		{"d", "d", "collides"},
		{"d", "d/member", "collides"},
		{"d", "d/" + datadir.Restoring, "collides"},
		{"d", "d/" + datadir.Restoring + lockSuffix, "collides"},
		{"file", "", "not empty or could not be read"},
		{"full", "", "not empty or could not be read"},
		{"d", "full", "wal-dir"},
		{"full/new", "full", "wal-dir"},
	} {
		o := options(t, c.data, "a", "b")
		o.WALDir = c.wal
		if _, err := restoreFile(t, f, o, 0); err == nil || !strings.Contains(err.Error(), c.text) {
			t.Errorf("data dir %s, WAL dir %s: got %v, want an error that explains the refusal", c.data, c.wal, err)
		}
		if got := tree(t, base); !bytes.Equal(got, before) {
			t.Errorf("%s, %s: got\n%s\nwant\n%s", c.data, c.wal, got, before)
		}
	}
}

// A restore removes the Raft log that a killed restore left behind, but keeps an unrelated directory at the same path. The test
// simulates a kill after the Raft log was moved into place, and before the data were moved.
func TestDirKilledWhilePlaced(t *testing.T) {
	f := snapshotOf(t, filled(t))
	base := t.TempDir()
	o := options(t, filepath.Join(base, "data"), "a", "b")
	o.WALDir = filepath.Join(base, "wal")
	if _, err := restoreFile(t, f, o, 0); err != nil {
		t.Fatal(err)
	}
	whole := tree(t, base)
	work, placed := filepath.Join(o.DataDir, datadir.Restoring), filepath.Join(o.WALDir, "raft")
	kill := func() {
		t.Helper()
		info, err := os.Stat(placed)
		if err == nil {
			err = os.Mkdir(work, 0o700)
		}
		if err == nil {
			err = os.Rename(filepath.Join(o.DataDir, "member"), filepath.Join(work, "member"))
		}
		if err == nil {
			err = datadir.WriteFile(filepath.Join(work, placedWAL), []byte(identify(info)))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	kill()
	if _, err := datadir.DatabasePath(o.DataDir); err == nil {
		t.Error("DatabasePath accepted an unfinished restore")
	}
	if _, err := restoreFile(t, f, o, 0); err != nil {
		t.Fatal(err)
	}
	if got := tree(t, base); !bytes.Equal(got, whole) {
		t.Errorf("got\n%s\nwant\n%s", got, whole)
	}
	kill()
	if err := errors.Join(os.RemoveAll(placed), os.Mkdir(placed, 0o700), os.WriteFile(filepath.Join(placed, "other"), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	if _, err := restoreFile(t, f, o, 0); err == nil || !strings.Contains(err.Error(), "wal-dir") {
		t.Errorf("unrelated Raft directory: got %v, want an error about wal-dir", err)
	}
	if _, err := os.Stat(filepath.Join(placed, "other")); err != nil {
		t.Error(err)
	}
}

// If a sync fails, either both directories are in place or neither is.
func TestDirUnsynced(t *testing.T) {
	for failing, want := range map[string]bool{"wal": false, "data": true} {
		base := t.TempDir()
		o := options(t, filepath.Join(base, "data"), "a", "b")
		o.WALDir = filepath.Join(base, "wal")
		s, err := Target{Flags: o}.lock()
		if err == nil {
			err = errors.Join(os.Mkdir(s.data.work("member"), 0o700), os.Mkdir(s.wal.work("raft"), 0o700))
		}
		if err != nil {
			t.Fatal(err)
		}
		s.sync = func(dir string) error {
			if filepath.Base(dir) == failing {
				return syscall.EIO
			}
			return nil
		}
		err = s.finish(s.place())
		s.release()
		if !errors.Is(err, syscall.EIO) || errors.Is(err, ErrUnsynced) != want {
			t.Errorf("failed sync of %s: got %v, want EIO, with ErrUnsynced only for the data directory", failing, err)
		}
		for _, path := range []string{filepath.Join(o.DataDir, "member"), filepath.Join(o.WALDir, "raft")} {
			if exists(path) != want {
				t.Errorf("%s: %s is there: %v", failing, path, !want)
			}
		}
		if !want && exists(o.DataDir) {
			t.Errorf("%s: leftover files:\n%s", failing, tree(t, base))
		}
	}
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
