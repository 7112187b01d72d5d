package raft

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/livecopy"
)

// copied returns a copy of a directory. For an idle server, the copy equals the state after a kill.
func copied(t *testing.T, from string) string {
	t.Helper()
	to := t.TempDir()
	putBack(t, from, to)
	return to
}

// putBack replaces a directory by a copy of another one.
func putBack(t *testing.T, from, to string) {
	t.Helper()
	if err := errors.Join(os.RemoveAll(to), livecopy.CopyFS(to, os.DirFS(from))); err != nil {
		t.Fatal(err)
	}
}

// kill simulates a crash: it closes a member, but keeps the member's files as they were before the close.
func (c *cluster) kill(id uint64) {
	c.t.Helper()
	dir := copied(c.t, c.dirs[id])
	c.close(id)
	c.dirs[id] = dir
}

// forceAndKill forces a new cluster on a closed member, and then simulates a kill.
func (c *cluster) forceAndKill(id uint64) {
	c.t.Helper()
	l, err := Open(c.t.Context(), c.options(id))
	if err != nil {
		c.t.Fatal(err)
	}
	defer l.Close()
	if err := errors.Join(l.ForceNew(c.t.Context(), allowForce), l.EndForcing()); err != nil {
		c.t.Fatal(err)
	}
	c.dirs[id] = copied(c.t, c.dirs[id])
}

func (c *cluster) opensAt(id uint64, want drivers.End) {
	c.t.Helper()
	if got := c.open(id).Known().End; got != want {
		c.t.Fatalf("the log ends at %v, want %v", got, want)
	}
}

func TestKillAfterForceNew(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	end := c.put(10) // this batch is in the Raft log, but not in the database file
	c.kill(1)
	c.forceAndKill(1)
	c.opensAt(1, end)
}

// A single server refuses a Raft log that is older than its database. ForceNew repairs that, and later writes survive a kill.
func TestOldRaftLog(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	old := copied(t, c.options(1).Dir)
	for range 10 {
		c.put(10)
	}
	c.close(1)
	putBack(t, old, c.options(1).Dir)
	before := files(t, c.dirs[1])
	l, err := Open(t.Context(), c.options(1))
	if err != nil {
		t.Fatal(err)
	}
	err = l.Start(func(Identity) (Network, error) { return noNetwork{}, nil })
	if err = errors.Join(err, l.Close()); !errors.Is(err, errOldRaftLog) {
		t.Fatalf("Start = %v, want errOldRaftLog", err)
	}
	if after := files(t, c.dirs[1]); after != before {
		t.Errorf("the files were\n%s\nand are\n%s", before, after)
	}
	c.forceAndKill(1)
	c.open(1)
	end := c.put(10)
	c.kill(1)
	c.opensAt(1, end)
}

// The data directory must stay safe to copy while another program has one of the directory's files open. The server must not save the
// database or delete a file, and each write must make the Raft log larger.
func TestHold(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	l := c.log(1)
	write := func() {
		for range 3 * segmentBytes >> 18 {
			if err := l.Append(t.Context(), l.Known().End, newBatch(1, 1<<18)); err != nil {
				t.Fatal(err)
			}
		}
	}
	write()
	if err := l.saveAll(t.Context()); err != nil || l.held() {
		t.Fatalf("after the server's own writes: held = %v, %v, want false, nil", l.held(), err)
	}
	f, err := os.Open(c.options(1).Database.Path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	before, _ := l.saved()
	// This write serves as a barrier: the Raft loop handles it only after any running node.cut has finished.
	c.put(10)
	names, err := filepath.Glob(filepath.Join(c.options(1).Dir, "*"))
	if err != nil || len(names) == 0 {
		t.Fatal(names, err)
	}
	size, _ := l.wal.Size()
	c.put(10)
	if now, _ := l.wal.Size(); now <= size {
		t.Errorf("the Raft log has %d bytes after a write, and had %d", now, size)
	}
	write()
	if after, _ := l.saved(); after != before {
		t.Errorf("the database was saved up to %d", after.Position)
	}
	for _, name := range names {
		if _, err := os.Stat(name); err != nil {
			t.Error(err)
		}
	}
}

// Another program copies a file of the Raft log, and pauses after it has reached the file's unused space. The server writes meanwhile.
// The copy must still be valid.
func TestReaderPauses(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	dir := copied(t, c.dirs[1])
	names, err := filepath.Glob(filepath.Join(c.options(1).Dir, "*.seg"))
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Open(names[len(names)-1])
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	head, headErr := io.ReadAll(io.LimitReader(f, 16<<10))
	for range 30 {
		c.put(3000)
	}
	rest, restErr := io.ReadAll(f)
	c.close(1)
	c.dirs[1] = dir
	to := filepath.Join(c.options(1).Dir, filepath.Base(f.Name()))
	if err := errors.Join(headErr, restErr, os.WriteFile(to, append(head, rest...), 0o600)); err != nil {
		t.Fatal(err)
	}
	c.opensAt(1, end)
}

// After a failed save, the next flush tries to save again and reports the error.
func TestFailedSaveIsRepeated(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	c.put(10)
	l, journal := c.log(1), c.options(1).Database.Path+"-journal"
	if err := os.Mkdir(journal, 0o700); err != nil {
		t.Fatal(err)
	}
	defer os.Remove(journal)
	if l.saveAll(t.Context()) == nil || full.save(t.Context(), l.db) == nil {
		t.Error("the failure is not reported")
	}
}

// kubeadm replaces the data directory with a backup before stopping the server. The server must not change the restored files.
func TestBackupUnderRunningServer(t *testing.T) {
	c := newCluster(t)
	c.dirs[1] = t.TempDir()
	l, err := Open(t.Context(), c.options(1))
	if err != nil {
		t.Fatal(err)
	}
	c.adopt(l)
	put := func() error { return l.Append(t.Context(), l.Known().End, newBatch(1, segmentBytes/3)) }
	if err := errors.Join(put(), l.Append(t.Context(), l.Known().End, newBatch(1, 10))); err != nil { // the second batch stays unsaved
		t.Fatal(err)
	}
	aside := filepath.Join(t.TempDir(), "aside")
	if err := os.Rename(c.dirs[1], aside); err != nil {
		t.Fatal(err)
	}
	putBack(t, aside, c.dirs[1])
	before := files(t, c.dirs[1])
	if errors.Join(put(), put(), put()) == nil {
		t.Error("the server goes on writing")
	}
	if l.Close() == nil {
		t.Error("Close does not report the lost writes")
	}
	if after := files(t, c.dirs[1]); after != before {
		t.Errorf("the files were\n%s\nand are\n%s", before, after)
	}
}
