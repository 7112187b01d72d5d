package sqlite

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

// vacuumBytes is how much one slice of vacuum moves, about. Appends wait for a slice at most.
const vacuumBytes = 256 << 10

// vacuumRest is how many times as long as a slice took the background
// rests before the next one.
const vacuumRest = 4

// Run does the work in the background until ctx ends: it saves, and gives free pages back. Without
// it the log works, but appends stop for saves and the file does not shrink.
// What fails is logged and tried again; Run returns ctx's error or ErrClosed.
func (l *Log) Run(ctx context.Context) error {
	if l.opts.ReadOnly {
		return fmt.Errorf("run: %w", drivers.ErrReadOnly)
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { l.vacuumer(ctx) })
	defer wg.Wait()
	defer cancel()
	return l.saver.run(ctx)
}

// vacuumer gives free pages back until ctx ends.
func (l *Log) vacuumer(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-l.freed:
		}
		if err := l.giveBack(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, drivers.ErrClosed) {
			l.saver.report(err)
		}
	}
}

// giveBack vacuums until the share of free pages is as wanted.
func (l *Log) giveBack(ctx context.Context) error {
	if l.opts.FreePages < 0 {
		return nil
	}
	for {
		total, inUse, err := l.Size(ctx)
		if err != nil {
			return err
		}
		excess := (total - inUse) - total*int64(l.opts.FreePages)/100
		if excess < vacuumBytes {
			return nil
		}
		if l.held() { // the memory is needed for appends
			if err := rest(ctx, time.Second); err != nil {
				return err
			}
			continue
		}
		began := time.Now()
		if err := l.vacuumSlice(ctx); err != nil {
			return err
		}
		if err := rest(ctx, vacuumRest*time.Since(began)); err != nil {
			return err
		}
	}
}

// rest waits.
func rest(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// vacuumSlice moves some pages from the end of the file into free ones. It waits for a check of the pages to
// end: what it writes would use up the patience that commits have with one.
func (l *Log) vacuumSlice(ctx context.Context) error {
	select {
	case l.checking <- struct{}{}:
		<-l.checking
	case <-ctx.Done():
		return ctx.Err()
	case <-l.closed:
		return drivers.ErrClosed
	}
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if err := l.writable(); err != nil {
		return fmt.Errorf("vacuum: %w", err)
	}
	err := errors.Join(l.writer.limitCache(l.opts.WriterCache), l.writer.beginClean())
	if err == nil {
		err = l.writer.conn.runAll(fmt.Sprintf("PRAGMA incremental_vacuum(%d)", max(vacuumBytes/l.saver.pageSize, 1)))
	}
	if err != nil {
		return fmt.Errorf("vacuum: %w", classify(errors.Join(err, l.abandon())))
	}
	if err := l.commit(); err != nil {
		return fmt.Errorf("vacuum: %w", classify(err))
	}
	l.saver.grew()
	return nil
}
