package sqlite

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// copier copies a database piece by piece, and then its journal.
type copier struct {
	log   *Log
	to    string
	tar   bool // read only up to the file's initial size
	limit int64
	data  []byte

	begun, read, done bool
}

func (c *copier) step(t *testing.T) {
	if !c.begun {
		if c.begun, c.limit = true, math.MaxInt64; c.tar {
			c.limit = fileSize(t, c.log.opts.Path)
		}
	}
	switch at := int64(len(c.data)); {
	case c.done:
	case !c.read:
		piece := make([]byte, 64<<10)
		n, _ := c.log.file.ReadAt(piece[:min(int64(len(piece)), c.limit-at)], at)
		c.data, c.read = append(c.data, piece[:n]...), n < len(piece)
	default:
		c.done = true
		if err := os.WriteFile(c.to, c.data, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(c.log.opts.Path + "-journal"); !errors.Is(err, fs.ErrNotExist) {
			copyFiles(t, c.log.opts.Path, c.to, "-journal")
		}
	}
}

// copyDuringSaves copies a log's files while saves are running. It copies one piece at a time, between the disk operations of the
// saves. It returns an error if the copy matches no state that the log has had. It also reports whether Open refused the copy as
// corrupt.
func copyDuringSaves(t *testing.T, seed uint64, hold bool) (refused bool, _ error) {
	w := newWork(t, seed, Options{Lazy: true})
	defer w.finish()
	c := &copier{log: w.log, to: filepath.Join(t.TempDir(), "log.db"), tar: seed%4 < 2}
	w.log.HoldWhile(func() bool { return hold && c.begun && !c.done })
	var states []*model
	round := func() {
		for _, change := range []func(){w.append, w.append, w.scrub} {
			change()
			states = append(states, w.model.clone())
		}
		if err := errors.Join(w.log.vacuumSlice(t.Context()), w.log.SaveUnlessHeld(t.Context())); err != nil {
			t.Fatal(err)
		}
	}
	for range 6 {
		round()
	}
	wait, pace := w.rand.IntN(40), 1+w.rand.IntN(8)
	w.disk.OnOp(func(disk.Op) error {
		if wait--; wait < 0 && w.rand.IntN(pace) == 0 {
			c.step(t)
		}
		return nil
	})
	for !c.done {
		if round(); c.begun {
			c.step(t)
			c.step(t)
		}
	}
	l, err := Open(t.Context(), Options{Path: c.to})
	if err != nil {
		return errors.Is(err, drivers.ErrCorrupt), err
	}
	return false, errors.Join(l.Close(), compareFiles(t, c.to, states...))
}

func TestFileCopyIsValidWhileSavesArePaused(t *testing.T) {
	for seed := range sweep.Count(uint64(60)) {
		if _, err := copyDuringSaves(t, seed, true); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
	}
}

func TestMixedCopiesAreRefused(t *testing.T) {
	refusals := 0
	for seed := range sweep.Count(uint64(60)) {
		if refused, err := copyDuringSaves(t, seed, false); refused {
			refusals++
		} else if err != nil {
			t.Errorf("seed %d: the copy opens, and is wrong: %v", seed, err)
		}
	}
	if refusals == 0 {
		t.Error("no copy was mixed")
	}
}

func TestHalfWrittenStampIsAccepted(t *testing.T) {
	const saves = 15
	check := func(old, header, trailer uint32) error {
		data := make([]byte, blockBytes)
		copy(data, "SQLite format 3\x00")
		binary.BigEndian.PutUint32(data[counterAt:], header)
		f, err := os.Create(filepath.Join(t.TempDir(), "log.db"))
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if _, err := f.Write(binary.BigEndian.AppendUint32(append(data, trailerMagic...), trailer)); err != nil {
			t.Fatal(err)
		}
		return checkStamps(f, undo{stamp: old, saves: saves})
	}
	for _, old := range []uint32{0x10, 0xf3, 0xfff3, 0xfffff3} {
		for _, unwritten := range []uint32{0xff, 0xffff, 0xffffff} {
			torn := (old+saves)&^unwritten | old&unwritten
			if err := errors.Join(check(old, old, torn), check(old, torn, old+saves)); err != nil {
				t.Errorf("stamp %#x after %#x: %v", torn, old, err)
			}
		}
		for _, unwritten := range []uint32{0xff, 0xffff, 0xffffff, 0xffffffff} {
			if torn := (old + saves) &^ unwritten; check(old, old, torn) != nil {
				t.Errorf("the trailer %#x at a new end is refused after %#x", torn, old)
			}
			if earlier := old &^ unwritten; check(old, earlier, old) == nil {
				t.Errorf("the header %#x of an earlier save passes after %#x", earlier, old)
			}
		}
		for _, later := range []uint32{old + saves + 1, old + 0x200} {
			if check(old, old, later) == nil {
				t.Errorf("stamp %#x of a later save passes after %#x", later, old)
			}
		}
	}
}

// A copy ends in a part of a trailer if it was taken while that write failed.
func TestPartOfATrailerHidesNoMix(t *testing.T) {
	const old = 7
	for length := 1; length < trailerBytes; length++ {
		data := make([]byte, blockBytes)
		copy(data, "SQLite format 3\x00")
		binary.BigEndian.PutUint32(data[counterAt:], old)
		f, err := os.Create(filepath.Join(t.TempDir(), "log.db"))
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if _, err := f.Write(append(data, (trailerMagic + "\x00\x00\x00")[:length]...)); err != nil {
			t.Fatal(err)
		}
		if err := checkStamps(f, undo{stamp: old, saves: 1}); err != nil {
			t.Errorf("%d bytes, beside the journal of that save: %v", length, err)
		}
		if checkStamps(f, undo{}) == nil || checkStamps(f, undo{stamp: old + 3, saves: 1}) == nil {
			t.Errorf("%d bytes pass without a journal, or with that of a later save", length)
		}
	}
}
