package sqlite

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
)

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
	var failure reminder.Reminder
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

func (l *Log) space() mounts.Space { return mounts.SpaceOf(filepath.Dir(l.opts.Path)) }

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
