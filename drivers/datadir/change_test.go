package datadir

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// withFiles returns the directories d and w, with the given files in them.
func withFiles(t *testing.T, paths string) (Dirs, func() string) {
	root := t.TempDir()
	for path := range strings.FieldsSeq(paths) {
		assert.OK(t, os.MkdirAll(filepath.Dir(filepath.Join(root, path)), 0o700))
		assert.OK(t, os.WriteFile(filepath.Join(root, path), nil, 0o600))
	}
	return Dirs{DataDir: filepath.Join(root, "d"), WALDir: filepath.Join(root, "w")}, func() string {
		var all []string
		assert.OK(t, fs.WalkDir(os.DirFS(root), ".", func(path string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				all = append(all, path)
			}
			return err
		}))
		return strings.Join(all, " ")
	}
}

// The names are spelt out, because released versions have written them.
func TestInspect(t *testing.T) {
	for paths, want := range map[string][]File{
		"":                    nil,
		"d/member/keelson.db": {Database},
		"w/raft/1.seg":        {RaftLog},
		"w/raft.old/1.seg":    {RaftLog},
		"d/member/raft/1.seg d/member/raft.pact w/raft.forcing":                                  {RaftLog, Pact},
		"d/member/keelson.db d/member/recovering d/member/alone-v1 w/raft.forcing":               {Database, Recovering, Alone, Forcing},
		"d/member/removed d/member/superseded d/member/recovering d/member/alone-v1 w/raft.pact": {Removed, Superseded},
	} {
		d, _ := withFiles(t, paths)
		if got, err := d.Inspect(); err != nil || !slices.Equal(got.Files, want) {
			t.Errorf("%s: got %v, %v; want %v", paths, got.Files, err, want)
		}
	}
	for _, file := range []string{"d", "w"} {
		d, _ := withFiles(t, file)
		_, err := d.Inspect()
		assert.Fails(t, err, "not a directory")
	}
}

func TestFates(t *testing.T) {
	const store = "d/member/keelson.db d/member/notes w/other w/raft/reserved-v1 w/raft.forcing w/raft.pact"
	for _, c := range []struct {
		change        func(Dirs) error
		before, after string
	}{
		{Dirs.RemoveStrayFiles, store, store},
		{Dirs.RemoveStrayFiles, "d/member/alone-v1 d/member/recovering d/member/superseded w/raft.forcing w/raft.pact", "d/member/superseded"},
		{Dirs.Discard, store + " d/member.removed/keelson.db", "d/member.removed/keelson.db w/other"},
		{Dirs.SetAside, store + " d/member.removed/suspects", "d/member.removed/keelson.db d/member.removed/notes d/member.removed/removed " +
			"w/other w/raft.removed/reserved-v1 w/raft.removed.forcing w/raft.removed.pact"},
	} {
		d, list := withFiles(t, c.before)
		assert.OK(t, c.change(d))
		assert.Equal(t, list(), c.after)
	}
}

// The database must not be set aside before the Raft log is durably gone, even if an earlier attempt has renamed that log.
func TestSetAsideRepeatsAFailedSync(t *testing.T) {
	d, _ := withFiles(t, "d/member/keelson.db w/raft/reserved-v1")
	device := simdisk.New(d.WALDir, 1)
	defer device.Close()
	syncs := 0
	device.OnOp(func(op disk.Op) error {
		if there, _ := Exists(d.RaftDir()); op.Kind != disk.SyncDir || there {
			return nil
		}
		if syncs++; syncs == 1 {
			return syscall.EIO
		}
		return nil
	})
	assert.Fails(t, d.SetAside(), syscall.EIO.Error())
	assert.OK(t, d.SetAside())
	assert.Equal(t, syncs, 2)
}

// Whichever step fails, the file is whole. WriteFile succeeds only after the sync of the file, its rename, and the sync of its directory.
func TestWriteFileIsAtomic(t *testing.T) {
	for failing := 1; ; failing++ {
		d := simdisk.New(t.TempDir(), 1)
		t.Cleanup(d.Close)
		path := filepath.Join(d.Dir(), "note")
		assert.OK(t, WriteFile(path, []byte("the old text")))
		var steps []disk.Kind
		d.OnOp(func(op disk.Op) error {
			if steps = append(steps, op.Kind); len(steps) == failing {
				return syscall.EIO
			}
			return nil
		})
		failed := WriteFile(path, []byte("new"))
		if text, err := os.ReadFile(path); err != nil || string(text) != "new" && (failed == nil || string(text) != "the old text") {
			t.Fatalf("after the steps %v and the error %v, the file has %q, %v", steps, failed, text, err)
		}
		if failed == nil {
			if want := []disk.Kind{disk.Create, disk.Write, disk.Sync, disk.Rename, disk.SyncDir}; !slices.Equal(steps, want) || failing <= len(want) {
				t.Errorf("success after the steps %v, of which number %d has failed", steps, failing)
			}
			return
		}
	}
}

// Only the note's existence counts. Without it a removed member would exit at each start, until its disk has room.
func TestRemovalIsNotedOnFullDisk(t *testing.T) {
	device := simdisk.New(t.TempDir(), 1)
	t.Cleanup(device.Close)
	d := Dirs{DataDir: device.Dir()}
	assert.OK(t, os.Mkdir(MemberDir(d.DataDir), 0o700))
	device.OnOp(func(op disk.Op) error {
		if op.Kind == disk.Write && op.Size > 0 {
			return syscall.ENOSPC
		}
		return nil
	})
	assert.OK(t, d.NoteRemoval())
	if got, err := d.Inspect(); err != nil || !got.Has(Removed) {
		t.Errorf("got %v, %v; want the note", got.Files, err)
	}
}
