package sqlite

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// model is the expected content of a log.
type model struct {
	entries  []drivers.Entry // scrubbed entries have a nil Meta
	closings [][]byte        // one per entry; nil unless the entry ends a batch
	end      drivers.End
	mark     Mark
	scrubbed int64
	maybe    func(*model) // the operation in flight, or nil
}

func (g *model) append(b *drivers.Batch) { g.appendAll([]Marked{{Batch: b}}) }

func (g *model) appendAll(batches []Marked) {
	for i := range batches {
		b := batches[i].Batch
		for _, e := range b.Entries {
			e.Position = int64(len(g.entries)) + 1
			g.entries, g.closings = append(g.entries, e), append(g.closings, nil)
		}
		g.closings[len(g.closings)-1] = encodeClosing(&batches[i])
		g.end, g.mark = drivers.End{Position: int64(len(g.entries)), Batch: b.ID}, batches[i].Mark
	}
}

func (g *model) scrub(positions []int64) {
	g.entries = append([]drivers.Entry(nil), g.entries...)
	for _, p := range positions {
		g.entries[p-1].Meta = nil
		g.scrubbed = max(g.scrubbed, p)
	}
}

func (g *model) clone() *model {
	c := *g
	c.entries = append([]drivers.Entry(nil), g.entries...)
	c.closings = append([][]byte(nil), g.closings...)
	return &c
}

// compare returns an error if the log differs from the model.
func (g *model) compare(l *Log) error {
	bounds, err := l.ReadIndex(context.Background())
	if err != nil {
		return err
	}
	if want := (drivers.Bounds{End: g.end, Scrubbed: g.scrubbed}); bounds != want {
		return fmt.Errorf("the bounds are %v, want %v", bounds, want)
	}
	if end, mark := l.LastMark(); end != g.end || mark != g.mark {
		return fmt.Errorf("the last mark is %x at %v, want %x at %v", mark, end, g.mark, g.end)
	}
	err = g.compareRows(l)
	checkErr := l.Check(context.Background(), func(f string) { err = errors.Join(err, errors.New(f)) })
	return errors.Join(err, checkErr)
}

// compareRows is like compare, but checks only the rows. It does not wait for a save.
func (g *model) compareRows(l *Log) error {
	next := 0
	skip := func() {
		for next < len(g.entries) && g.entries[next].Meta == nil {
			next++
		}
	}
	err := l.Rows(context.Background(), 0, math.MaxInt64, func(got []Row) error {
		for _, e := range got {
			skip()
			if next == len(g.entries) {
				return fmt.Errorf("position %d is unexpected", e.Position)
			}
			w := g.entries[next]
			if e.Position != w.Position || e.Kind != w.Kind || !bytes.Equal(e.Meta, w.Meta) || !bytes.Equal(e.Value, w.Value) {
				return fmt.Errorf("position %d is not as it was appended at %d", e.Position, w.Position)
			}
			if want := g.closings[next]; !bytes.Equal(e.Closing, want) || (e.Closing == nil) != (want == nil) {
				return fmt.Errorf("position %d closes %x, want %x", e.Position, e.Closing, want)
			}
			next++
		}
		return nil
	})
	if skip(); err == nil && next < len(g.entries) {
		err = fmt.Errorf("position %d is missing", g.entries[next].Position)
	}
	return err
}

// The method "with" returns a copy of the model that includes the operation in flight.
func (g *model) with() *model {
	c := g.clone()
	if g.maybe != nil {
		g.maybe(c)
	}
	return c
}

// compareFiles opens the log at path, and checks that it matches one of the models.
func compareFiles(t *testing.T, path string, models ...*model) error {
	t.Helper()
	l, err := Open(t.Context(), Options{Path: path, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	var errs []error
	for _, g := range models {
		err := g.compare(l)
		if err == nil {
			return l.Close()
		}
		errs = append(errs, err)
	}
	return errors.Join(append(errs, l.Close())...)
}

func (g *model) compareFiles(t *testing.T, path string) error {
	t.Helper()
	return compareFiles(t, path, g, g.with())
}

// The type "work" is a random workload of appends, scrubs and defragmentations. Its model holds the expected content of the log.
// After a failure the workload retries ReadIndex a few times, because faults are temporary.
type work struct {
	t      *testing.T
	log    *Log
	disk   *simdisk.Disk
	rand   *rand.Rand
	model  model
	failed int
	// past holds each state that the log has had since the last save.
	past []past

	imageRand *rand.Rand
	images    []image
}

// past is an earlier state of the log.
type past struct {
	state *state
	model *model
}

func (w *work) step() {
	w.t.Helper()
	switch k := w.rand.IntN(20); {
	case k < 4 && w.model.end.Position > 1:
		w.scrub()
	case k < 5:
		w.outcome(w.log.Defragment(w.t.Context()))
	case k < 8:
		w.outcome(w.log.Save(w.t.Context()))
	default:
		w.append()
	}
}

// begin records the operation in flight. Call work.end when its outcome is known.
func (w *work) begin(do func(*model)) { w.model.maybe = do }

func (w *work) end(done bool) {
	if done {
		w.model.maybe(&w.model)
	}
	w.model.maybe = nil
	w.past = append(w.possible(), past{w.log.state.Load(), w.model.clone()})
}

// possible returns the states that the file of a Lazy log may hold: the last saved state and all later ones. It ignores the
// operation in flight.
func (w *work) possible() []past {
	if !w.log.opts.Lazy {
		return nil
	}
	saved := w.log.saver.saved.Load()
	for i, p := range w.past {
		if p.state == saved {
			return w.past[i:]
		}
	}
	return nil
}

// outcome handles an operation's error. It counts the failure, and calls ReadIndex to resolve a write whose outcome is unknown.
func (w *work) outcome(err error) (doubt bool, bounds drivers.Bounds) {
	w.t.Helper()
	if err == nil {
		return false, bounds
	}
	w.failed++
	if errors.Is(err, drivers.ErrConflict) || errors.Is(err, drivers.ErrCorrupt) {
		w.t.Fatal(err)
	}
	doubt = errors.Is(err, drivers.ErrUncertain) || errors.Is(err, drivers.ErrUnresolved)
	for range 10 {
		if bounds, err = w.log.ReadIndex(w.t.Context()); err == nil {
			return doubt, bounds
		}
		w.failed++
	}
	w.t.Fatalf("ReadIndex still fails: %v", err)
	return
}

// append appends some batches in one call. About half of them have a Mark.
func (w *work) append() {
	w.t.Helper()
	var batches []Marked
	for range 1 + w.rand.IntN(3) {
		m := Marked{Batch: newBatch(1+w.rand.IntN(8), make([]byte, w.rand.IntN(3000)))}
		if w.rand.IntN(2) == 0 {
			m.Mark = markOf(m.Batch)
		}
		batches = append(batches, m)
	}
	w.begin(func(g *model) { g.appendAll(batches) })
	err := w.log.AppendAll(w.t.Context(), w.model.end, batches)
	doubt, bounds := w.outcome(err)
	w.end(err == nil || doubt && bounds.End.Batch == batches[len(batches)-1].Batch.ID)
}

func (w *work) scrub() {
	w.t.Helper()
	var positions []int64
	for p := 1 + w.rand.Int64N(w.model.end.Position-1); p < w.model.end.Position && len(positions) < 30; p += 1 + w.rand.Int64N(2) {
		positions = append(positions, p)
	}
	w.begin(func(g *model) { g.scrub(positions) })
	err := w.log.Scrub(w.t.Context(), positions)
	doubt, _ := w.outcome(err)
	done := err == nil
	if doubt {
		done = w.gone(positions)
	}
	w.end(done)
}

// gone reports whether an uncertain scrub of the positions took effect.
func (w *work) gone(positions []int64) bool {
	w.t.Helper()
	for _, p := range positions {
		if w.model.entries[p-1].Meta == nil {
			continue
		}
		err := w.log.Values(w.t.Context(), []int64{p}, make([][]byte, 1))
		if err != nil && !errors.Is(err, drivers.ErrScrubbed) {
			w.t.Fatal(err)
		}
		return err != nil
	}
	return false
}

// TestOneFault repeats a workload of appends, scrubs, saves and defragmentations. In each run, a different disk operation fails.
func TestOneFault(t *testing.T) {
	slow.Test(t)
	seed := testseed.For(t)
	for _, lazy := range []bool{false, true} {
		t.Run(fmt.Sprintf("Lazy=%v", lazy), func(t *testing.T) {
			for at, more := 0, true; more; at++ {
				if !sweep.Takes(at) {
					continue
				}
				n := 0 // operations so far
				w := newWork(t, seed, Options{Lazy: lazy})
				w.disk.OnOp(func(disk.Op) error {
					if n++; n == at+1 {
						return syscall.EIO
					}
					return nil
				})
				for range map[bool]int{false: 9, true: 25}[lazy] {
					w.step()
					w.losePower()
				}
				w.checkImages()
				w.finish()
				more = n > at
				if t.Failed() {
					t.Fatalf("with operation %d failing", at)
				}
			}
		})
	}
}

// A removal of the journal can take effect, and report an error all the same. Later saves must still succeed, each with a journal.
func TestJournalIsRemovedDespiteError(t *testing.T) {
	w := newWork(t, testseed.For(t), Options{})
	removals := 0
	w.disk.OnOp(func(op disk.Op) error {
		if op.Kind != disk.Remove || !isJournal(op) {
			return nil
		}
		if removals++; removals == 1 {
			return simdisk.Late(syscall.EIO)
		}
		return nil
	})
	for removals < 4 && !t.Failed() {
		w.step()
		w.losePower()
		if w.log.SaveFailed() {
			t.Fatal("a save has failed")
		}
	}
	w.checkImages()
	w.finish()
}

// newWork opens a log on a simulated disk. It takes Lazy and PageSize from opts.
func newWork(t *testing.T, seed uint64, opts Options) *work {
	t.Helper()
	d := mountDisk(t, t.TempDir(), seed)
	l, err := Open(t.Context(), Options{
		Path: filepath.Join(d.Dir(), "log.db"), CheckpointBytes: 32 << 10, Lazy: opts.Lazy, PageSize: opts.PageSize,
		// Odd seeds get a small cache. A transaction then has to write pages to the WAL before it commits, and to
		// read and change them there.
		WriterCache: []int64{4 << 20, 8 << 10}[seed%2],
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	w := &work{t: t, log: l, disk: d, rand: rand.New(rand.NewPCG(seed, 0)), imageRand: rand.New(rand.NewPCG(seed, 1))}
	w.past = []past{{l.state.Load(), &model{}}}
	return w
}

// finish turns off the faults, and checks the log before and after closing it.
func (w *work) finish() {
	w.t.Helper()
	w.disk.OnOp(nil)
	defer w.disk.Close()
	if err := w.model.compare(w.log); err != nil {
		w.t.Errorf("before Close: %v", err)
	}
	if err := w.log.Close(); err != nil {
		w.t.Errorf("close: %v", err)
	}
	if got, want := files(w.t, w.log.opts.Path), fmt.Sprintf("log.db %d ", fileSize(w.t, w.log.opts.Path)); got != want {
		w.t.Errorf("after it was closed unexpected files: %s", got)
	}
	if err := w.model.compareFiles(w.t, w.log.opts.Path); err != nil {
		w.t.Errorf("after it was closed: %v", err)
	}
}

// image is a directory with the files that a power loss left. The log in those files must match one of the models.
type image struct {
	dir    string
	models []*model
}

// losePower records the files that a power loss would leave now.
func (w *work) losePower() {
	w.t.Helper()
	m := image{dir: w.t.TempDir(), models: []*model{w.model.with(), w.model.clone()}}
	for _, p := range w.possible() {
		m.models = append(m.models, p.model)
	}
	cutPower(w.disk, m.dir, w.imageRand)
	w.images = append(w.images, m)
}

func (w *work) checkImages() {
	w.t.Helper()
	for i, m := range w.images {
		if err := compareFiles(w.t, filepath.Join(m.dir, "log.db"), m.models...); err != nil {
			w.t.Errorf("after loss of power %d: %v", i, err)
		}
	}
	w.images = nil
}

// TestManyFaults combines random power losses, random I/O errors, and reads in the middle of saves.
func TestManyFaults(t *testing.T) {
	slow.Test(t)
	first := testseed.For(t)
	for i := range sweep.Count(40) {
		seed := first + uint64(i)
		r := rand.New(rand.NewPCG(seed, 2))
		errnos := []syscall.Errno{syscall.EIO, syscall.ENOSPC, syscall.EDQUOT}
		left := 0
		w := newWork(t, seed, Options{Lazy: i%2 == 0})
		w.disk.OnOp(func(op disk.Op) error {
			switch k := r.IntN(100); {
			case k < 4:
				w.losePower()
			case k < 30:
				if err := w.model.compareRows(w.log); err != nil && w.model.with().compareRows(w.log) != nil {
					t.Errorf("in the middle of a save: %v", err)
				}
			}
			if left--; left > 0 || r.IntN(4) != 0 && op.Kind != disk.Sync {
				return nil
			}
			if left < -r.IntN(4) {
				left = 20 + r.IntN(100)
			}
			return errnos[r.IntN(len(errnos))]
		})
		for range 80 {
			w.step()
		}
		w.losePower()
		w.checkImages()
		w.finish()
		if t.Failed() {
			t.Fatalf("seed %#x, %d operations failed", seed, w.failed)
		}
	}
}
