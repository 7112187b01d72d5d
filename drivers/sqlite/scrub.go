package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// Scrub implements drivers.Log. One transaction deletes the rows, takes them from the ledger, and raises the scrub mark.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	if err := ascending(positions); err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
	return l.freeing(ctx, func() error { return l.scrub(ctx, positions) })
}

func (l *Log) scrub(ctx context.Context, positions []int64) error {
	if err := l.lockWriter(ctx); err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
	defer l.unlockWriter()
	if err := l.writable(); err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
	highest := positions[len(positions)-1]
	if end := l.state.Load().Position; highest >= end {
		return fmt.Errorf("scrub: position %d is not below the log's last, %d", highest, end)
	}
	before := l.state.Load()
	now := *before
	var changed []integrity.LedgerPage
	now.ledger, changed = before.ledger.Without(positions)
	now.scrubbed = now.ledger.Mark()
	err := l.writer.delete(positions, &now.head, changed)
	stuck := errors.Is(l.explain(err), drivers.ErrCorrupt)
	if stuck {
		// SQLite cannot delete a row on damaged pages. That must not stop all scrubs. The ledger decides which rows the log has.
		err = l.writer.delete(nil, &now.head, changed)
	}
	if err != nil {
		return fmt.Errorf("scrub: %w", l.explain(errors.Join(err, l.abandon())))
	}
	// Publish the ledger before COMMIT. Otherwise a reader could take the new holes for damage.
	l.state.Store(&now)
	if err := l.commit(); err != nil {
		l.state.Store(before)
		return fmt.Errorf("scrub: %w", l.explain(err))
	}
	if !l.opts.Lazy {
		if err := l.saver.save(); err != nil {
			return fmt.Errorf("scrub: %w", l.explain(l.markUncertain(err)))
		}
	}
	l.wake.All()
	l.saver.afterCommit()
	if stuck {
		l.deleteEach(positions)
	}
	wait.Nudge(l.freed)
	return nil
}

// deleteEach deletes as many of the scrubbed rows as it can. The others only take up room.
func (l *Log) deleteEach(positions []int64) {
	var failure error
	for _, p := range positions {
		failure = cmp.Or(l.transact(func(w *writer) error { return w.deleteOne.run(p) }), failure)
	}
	if failure != nil {
		l.opts.Logger.Error("compacted rows cannot be deleted", "path", l.opts.Path, "error", failure)
	}
}

func ascending(positions []int64) error {
	for i, p := range positions {
		if p < 1 || i > 0 && p <= positions[i-1] {
			return fmt.Errorf("position %d does not ascend from 1", p)
		}
	}
	return nil
}

// delete begins a transaction, deletes each range of consecutive positions, and writes the new head.
func (w *writer) delete(positions []int64, h *head, changed []integrity.LedgerPage) error {
	if err := w.beginClean(); err != nil {
		return err
	}
	for i := 0; i < len(positions); {
		n := 1
		for i+n < len(positions) && positions[i+n] == positions[i]+int64(n) {
			n++
		}
		var err error
		if n == 1 {
			err = w.deleteOne.run(positions[i])
		} else {
			err = w.deleteRange.run(positions[i], positions[i+n-1])
		}
		if err != nil {
			return err
		}
		i += n
	}
	return h.write(w.conn, changed)
}

// vacuumBytes is roughly how many bytes one call of vacuumSlice moves. An append waits for at most one such call.
const vacuumBytes = 256 << 10

// vacuumRest is the pause after a background call of vacuumSlice, as a multiple of the call's duration.
const vacuumRest = 4

// Run does the background work: saving changes and releasing free pages. It reports failures to the Logger and tries again. It returns
// ctx's error or ErrClosed. Calling Run is optional. Without it, Append has to save the changes itself, and the file does not shrink.
func (l *Log) Run(ctx context.Context) error {
	if l.opts.ReadOnly {
		return fmt.Errorf("run: %w", drivers.ErrReadOnly)
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { defer contain.Catch(ctx); l.vacuumer(ctx) })
	wg.Go(func() { defer contain.Catch(ctx); l.sealer(ctx) })
	wg.Go(func() { defer contain.Catch(ctx); l.rereader(ctx) })
	defer wg.Wait()
	defer cancel()
	return l.saver.run(ctx)
}

// reserveTime is how long the file keeps Options.reserve bytes of free pages after a scrub. It is twice Kubernetes' compaction interval.
const reserveTime = 10 * time.Minute

// vacuumer releases free pages until ctx ends.
func (l *Log) vacuumer(ctx context.Context) {
	idle := time.NewTimer(reserveTime)
	defer idle.Stop()
	var failure logging.Reminder
	for {
		var reserve int64
		select {
		case <-ctx.Done():
			return
		case <-l.freed:
			reserve = l.opts.reserve
			idle.Reset(reserveTime)
		case <-idle.C:
		}
		err := l.releaseFreePages(ctx, reserve)
		if err != nil && ctx.Err() == nil && !errors.Is(err, drivers.ErrClosed) && failure.Due(err.Error()) {
			l.opts.Logger.Warn("the free pages of the database could not be released", "path", l.opts.Path, "error", err)
		}
	}
}

// releaseFreePages vacuums until the free space is within the limits of Options.FreePages and of the free list. It also stops
// when only "reserve" bytes are still free. On a disk that is short of space it releases all free pages.
func (l *Log) releaseFreePages(ctx context.Context, reserve int64) error {
	if l.opts.FreePages < 0 {
		return nil
	}
	short := l.space().Short()
	for released := false; ; released = true {
		total, inUse, err := l.Size(ctx)
		if err != nil {
			return err
		}
		excess := (total - inUse) - max(min(total*int64(l.opts.FreePages)/100, l.freeLimit(total)), reserve)
		if short {
			excess = total - inUse
		}
		if excess < vacuumBytes {
			if short && released {
				return l.SaveUnlessHeld(ctx) // only a save shrinks the file
			}
			return nil
		}
		if l.held() { // saves are paused, so leave the WAL's limited memory for appends
			if !wait.Sleep(ctx, time.Second) {
				return ctx.Err()
			}
			continue
		}
		began := time.Now()
		if err := l.vacuumSlice(ctx); err != nil {
			return err
		}
		if !wait.Sleep(ctx, vacuumRest*time.Since(began)) {
			return ctx.Err()
		}
	}
}

func (l *Log) space() disk.Space { return disk.SpaceOf(filepath.Dir(l.opts.Path)) }

// vacuumSlice moves some pages from the end of the file into free pages. It first waits for any running page check (checkPages). During
// such a check saves are delayed, so the moved pages would fill the WAL. A full WAL would force a save, which would interrupt the check.
func (l *Log) vacuumSlice(ctx context.Context) error {
	if err := l.lockWriterAfterCheck(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	return l.vacuumLocked()
}

func (l *Log) vacuumLocked() error {
	if err := l.writable(); err != nil {
		return fmt.Errorf("vacuum: %w", err)
	}
	err := errors.Join(l.writer.limitCache(l.opts.WriterCache), l.writer.beginClean())
	if err == nil {
		err = l.writer.conn.runAll(fmt.Sprintf("PRAGMA incremental_vacuum(%d)", max(vacuumBytes/l.saver.pageSize, 1)))
	}
	if err != nil {
		return fmt.Errorf("vacuum: %w", l.explain(errors.Join(err, l.abandon())))
	}
	if err := l.commit(); err != nil {
		return fmt.Errorf("vacuum: %w", l.explain(err))
	}
	l.saver.afterCommit()
	return nil
}

// SQLite searches its list of free pages for each page that a vacuum releases. So releasing a long list takes quadratic time.
// So each step of a scrub or a defragmentation ends by releasing the free pages above a limit: √(128 MiB × the file's size).
// The size at their start counts, and Run releases the rest as the file shrinks. The list can only grow longer with a negative
// Options.FreePages, or while saves are delayed or fail.

// freeScale is the file size at which the limit equals the whole file.
const freeScale = 128 << 20

// freeLimit returns how many bytes may be free in a file of the given size. The search then costs at most a constant for each page of the
// file. The limit is a quarter of a file of 2 GiB, and 2 GiB of a file of 32 GiB.
func (l *Log) freeLimit(total int64) int64 {
	return int64(math.Sqrt(float64(l.opts.Machine.Size(freeScale)) * float64(total)))
}

// freeing calls a function that frees pages, and then releases those above the limit. A failure of that second step is left to Run, which
// reports it.
func (l *Log) freeing(ctx context.Context, free func() error) error {
	total, inUse, sizeErr := l.Size(ctx)
	err := free()
	if err != nil || sizeErr != nil || l.opts.FreePages < 0 {
		return err
	}
	// A list that is already too long only stops growing. Otherwise one scrub could take minutes.
	for before := total - inUse; ; {
		total, inUse, err := l.Size(ctx)
		if err != nil || total-inUse <= max(before, l.freeLimit(total)) {
			return nil
		}
		if released := l.tryVacuumSlice(ctx); !released {
			return nil
		}
	}
}

// tryVacuumSlice is like vacuumSlice, but does nothing while saves are delayed or fail. It reports whether it has released pages.
func (l *Log) tryVacuumSlice(ctx context.Context) bool {
	if l.lockWriter(ctx) != nil {
		return false
	}
	defer l.unlockWriter()
	if len(l.checking) > 0 || l.held() || l.SaveFailed() {
		return false
	}
	err := l.vacuumLocked()
	return err == nil
}
