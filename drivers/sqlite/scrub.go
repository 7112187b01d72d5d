package sqlite

import (
	"context"
	"errors"
	"fmt"
)

// Scrub implements drivers.Log. One transaction deletes the rows and raises the scrub mark.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	if err := ascending(positions); err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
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
	if err := l.writer.delete(positions); err != nil {
		return fmt.Errorf("scrub: %w", l.explain(errors.Join(err, l.abandon())))
	}
	before := l.state.Load()
	now := *before
	now.scrubbed = max(now.scrubbed, highest)
	// Publish the scrub mark before COMMIT. Otherwise a reader could see holes above the mark (S7).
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
	signal(l.freed)
	return nil
}

func ascending(positions []int64) error {
	for i, p := range positions {
		if p < 1 || i > 0 && p <= positions[i-1] {
			return fmt.Errorf("position %d does not ascend from 1", p)
		}
	}
	return nil
}

// delete begins a transaction, deletes each range of consecutive positions, and raises the scrub mark.
func (w *writer) delete(positions []int64) error {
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
	return w.mark.run(positions[len(positions)-1])
}
