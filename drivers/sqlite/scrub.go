package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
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
	var changed []ledger.Page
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
func (w *writer) delete(positions []int64, h *head, changed []ledger.Page) error {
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
