package sqlite

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/diskvfs"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// cutBeforeSyncs returns a workload that loses power before each sync of a file. The most blocks are in danger at that moment.
func cutBeforeSyncs(t *testing.T, pageSize int) *work {
	w := newWork(t, testseed.For(t), Options{Lazy: true, PageSize: pageSize})
	w.log.opts.CheckpointBytes = 1 << 20 // only the test saves
	w.disk.OnOp(func(op disk.Op) error {
		w.cutBeforeSync(op)
		return nil
	})
	return w
}

func (w *work) cutBeforeSync(op disk.Op) {
	if op.Kind == disk.Sync {
		w.losePower()
	}
}

// growAndShrink takes a log through saves that extend the file, free pages, use free pages, and truncate the file.
func (w *work) growAndShrink(save func()) {
	for range 3 {
		w.append()
		w.append()
		save()
		w.scrub()
		save()
		w.append()
		save()
		w.scrub()
		w.vacuum()
		save()
	}
	// Random scrubs may free no page, so free a large row too.
	large, b := []int64{w.model.end.Position + 1}, newBatch(2, make([]byte, 40<<10))
	w.must(func(g *model) { g.append(b) }, func() error { return w.log.Append(w.t.Context(), w.model.end, b) })
	save()
	w.must(func(g *model) { g.scrub(large) }, func() error { return w.log.Scrub(w.t.Context(), large) })
	w.vacuum()
	save()
}

// must runs an operation that has to succeed, and records its effect.
func (w *work) must(effect func(*model), do func() error) {
	w.begin(effect)
	if err := do(); err != nil {
		w.t.Fatal(err)
	}
	w.end(true)
}

func (w *work) vacuum() {
	if err := w.log.vacuumSlice(w.t.Context()); err != nil {
		w.t.Fatal(err)
	}
}

func (w *work) mustSave() {
	if err := w.log.Save(w.t.Context()); err != nil {
		w.t.Fatal(err)
	}
}

func TestDestroyedBlocks(t *testing.T) {
	for _, pageSize := range []int{512, 1024, 4096, 8192} {
		t.Run(fmt.Sprint(pageSize), func(t *testing.T) {
			if pageSize != 4096 {
				sweep.Repeats(t, "4096")
			}
			w := cutBeforeSyncs(t, pageSize)
			var size int64
			shrunk := false
			w.growAndShrink(func() {
				w.mustSave()
				now := fileSize(t, w.log.opts.Path)
				size, shrunk = now, shrunk || now < size
			})
			if !shrunk {
				t.Error("no save has truncated the file")
			}
			w.finish()
			w.checkImages()
		})
	}
}

// A save that fails or is held leaves its journal, and the next save appends to it.
func TestDestroyedBlocksOfLongerJournal(t *testing.T) {
	slow.Test(t)
	for _, why := range []string{"failed", "held"} {
		t.Run(why, func(t *testing.T) {
			w := cutBeforeSyncs(t, 1024)
			written, saves := false, 0
			w.disk.OnOp(func(op disk.Op) error {
				w.cutBeforeSync(op)
				if written = op.Kind == disk.Sync && !isJournal(op); written && why == "failed" && saves%3 != 0 {
					return syscall.EIO
				}
				return nil
			})
			w.log.HoldWhile(func() bool { return written && saves%3 != 0 })
			w.growAndShrink(func() {
				written, saves = false, saves+1
				err := w.log.SaveUnlessHeld(t.Context())
				if left := w.log.saver.journal.file != nil; left != (saves%3 != 0) {
					t.Fatalf("save %d: error %v, journal left: %v", saves, err, left)
				}
			})
			w.finish()
			w.checkImages()
		})
	}
}

// The roll-back writes blocks too, and the power may fail again.
func TestDestroyedBlocksOfRollBack(t *testing.T) {
	if err := diskvfs.Register(); err != nil {
		t.Fatal(err)
	}
	w := cutBeforeSyncs(t, 1024)
	saves := 0
	w.growAndShrink(func() {
		if saves++; saves%2 == 0 {
			w.log.saver.length += 16 // as after a crash before a truncation: the roll-back then truncates far from the trailer
		}
		w.mustSave()
	})
	w.finish()
	first, r := w.images, rand.New(rand.NewPCG(testseed.For(t), 3))
	w.images = nil
	for _, m := range first {
		path := filepath.Join(m.dir, "log.db")
		d := mountDisk(t, m.dir, r.Uint64())
		d.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Sync && op.Path == path {
				again := image{dir: t.TempDir(), models: m.models}
				cutPower(d, again.dir, r)
				w.images = append(w.images, again)
			}
			return nil
		})
		// These are the steps of recoverFiles. There the disk takes the whole roll-back for one operation.
		l := &Log{opts: Options{Path: path, vfs: diskvfs.Name}.withDefaults()}
		if err := errors.Join(removeEmptyJournal(path+"-journal"), l.replay()); err != nil {
			t.Error(err)
		}
		d.Close()
	}
	if len(w.images) == 0 {
		t.Error("nothing was rolled back")
	}
	w.checkImages()
}

// A process is killed in a save, and the next one rolls back. A later power loss must not bring back the unsynced pages of that save.
func TestPowerLossAfterRollBack(t *testing.T) {
	w := newWork(t, testseed.For(t), Options{})
	w.append()
	var next *simdisk.Disk
	w.disk.OnOp(func(op disk.Op) error {
		if op.Kind == disk.Sync && !isJournal(op) {
			next = w.disk.Crash(simdisk.Kill, t.TempDir())
		}
		return nil
	})
	if err := w.log.Append(t.Context(), w.model.end, newBatch(8, make([]byte, 3000))); !errors.Is(err, syscall.EIO) {
		t.Fatalf("got %v, want EIO", err)
	}
	_ = w.log.Close() // its disk is gone
	defer next.Close()
	if err := w.model.compareFiles(t, filepath.Join(next.Dir(), "log.db")); err != nil {
		t.Fatal(err)
	}
	w.disk = next
	for range 10 {
		w.losePower()
	}
	w.checkImages()
}

// SQLite ends a roll-back at the number of its lock page. So the journal must not have that page, although it has its neighbours.
func TestLockPageIsNoNeighbour(t *testing.T) {
	const lockPage = 1<<20 + 1
	got := blockPages(1024, []uint32{lockPage + 1, 6, lockPage - 1, 7})
	want := []uint32{5, 6, 7, 8, lockPage - 4, lockPage - 3, lockPage - 2, lockPage - 1, lockPage + 1, lockPage + 2, lockPage + 3}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// A journal stands in for a destroyed header only if the rest of the file fits it.
func TestJournalLeavesOtherFilesAlone(t *testing.T) {
	for name, change := range map[string]func(db []byte) []byte{
		"a short file":     func([]byte) []byte { return make([]byte, 2*blockBytes) },
		"another database": func(db []byte) []byte { db[68]++; return db },
		"a bbolt file": func(db []byte) []byte {
			file := make([]byte, roundUp(int64(len(db)), blockBytes))
			copy(file[16:], "\xed\xda\x0c\xed")
			return file
		},
		"a snapshot":   func(db []byte) []byte { return make([]byte, roundUp(int64(len(db)), blockBytes)+sha256.Size) },
		"a later save": func(db []byte) []byte { clear(db[:blockBytes]); db[len(db)-2]++; return db },
	} {
		path := filepath.Join(t.TempDir(), "log.db")
		leaveJournal(t, path)
		if err := os.WriteFile(path, change([]byte(readFile(t, path))), 0o600); err != nil {
			t.Fatal(err)
		}
		before := readFile(t, path) + readFile(t, path+"-journal")
		for _, readOnly := range []bool{true, false} {
			if err := readAll(t, path, readOnly); !errors.Is(err, drivers.ErrForeign) && !errors.Is(err, drivers.ErrCorrupt) {
				t.Errorf("%s: got %v, want a refusal", name, err)
			}
			if readFile(t, path)+readFile(t, path+"-journal") != before {
				t.Errorf("%s: the files have changed", name)
			}
		}
	}
}

// A journal whose header was destroyed behind its gate protects no block. So Open must not even truncate the database.
func TestEmptyJournalIsNotRolledBack(t *testing.T) {
	path := writtenFile(t)
	before := readFile(t, path)
	j := journal{pageSize: 1024, origin: uint32(len(before) / 1024)}
	if err := os.WriteFile(path+"-journal", append(j.appendHeader(nil, 0), make([]byte, 2*blockBytes)...), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := readAll(t, path, false); err != nil {
		t.Fatal(err)
	}
	if readFile(t, path) != before {
		t.Error("the database has changed")
	}
}
