package equals

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file shares a loss of writes with the other servers. Package loss has the rules. Only a log in Postgres can lose writes.

// A stopping server looks for a loss for lastLookTime. If it knows of one, it tries to mark the log for lastMarkTime.
const lastLookTime, lastMarkTime = time.Second, 5 * time.Second

// Lost implements store.Equals.
func (e *Group) Lost(alarms []mvcc.Alarm) error {
	if e.db == nil {
		return nil
	}
	return loss.Check(alarms)
}

// Diverged implements store.Equals.
func (e *Group) Diverged(recorded func()) {
	e.roster.Quit() // this server's position no longer means anything to the others
	if e.db == nil {
		recorded()
		return
	}
	e.diverged <- recorded
}

// checkLoaded returns a *loss.Error if the loaded log has a mark, or lacks Options.Seen.
func (e *Group) checkLoaded(ctx context.Context) error {
	ix := e.store.Data.Index()
	lacks, err := loss.Lacks(ctx, e.db, e.seen.End)
	if err != nil {
		return err
	}
	if lacks || ix.Rev < e.seen.Revision || ix.Lineage().Judge(e.seen.Point).Lost() {
		switch revision, err := loss.NewDetector(e.db, e.seen).MarkIfLost(ctx); {
		case err != nil:
			return err
		case revision > 0:
			return &loss.Error{Revision: revision}
		}
	}
	return loss.Check(ix.Alarms())
}

// keepMarked waits until the store has diverged, and then keeps the log marked. It returns loss.ErrSettled when the loss is over.
func (e *Group) keepMarked(ctx context.Context) error {
	select {
	case recorded := <-e.diverged:
		w := loss.NewDetector(e.db, loss.SeenIn(e.store.Data.Index()))
		if err := e.await(ctx, w, sync.OnceFunc(recorded)); errors.Is(err, loss.ErrSettled) {
			return err
		}
	case <-ctx.Done():
	}
	e.markBeforeStop(context.WithoutCancel(ctx))
	return nil
}

// markBeforeStop looks for a loss one last time, and marks the log. The server may not have noticed a failover yet, and its knowledge of
// the lost writes ends with it.
func (e *Group) markBeforeStop(ctx context.Context) {
	seen := loss.SeenIn(e.store.Data.Index())
	if !errors.Is(e.store.Data.Failure(), drivers.ErrDiverged) {
		brief, cancel := context.WithTimeout(ctx, lastLookTime)
		defer cancel()
		if lacks, _ := seen.MayBeLost(brief, e.db); !lacks {
			return
		}
	}
	ctx, cancel := context.WithTimeout(ctx, lastMarkTime)
	defer cancel()
	if _, err := loss.NewDetector(e.db, seen).MarkIfLost(ctx); err != nil {
		e.logger.Error("the loss of writes may not be recorded, so the next start may not know of it", "seen_revision", seen.Revision, "error", err)
	}
}

// AwaitSettled is for a server whose start has failed with a *loss.Error. It returns loss.ErrSettled, or the error of ctx.
func (e *Group) AwaitSettled(ctx context.Context) error {
	return e.await(ctx, loss.NewDetector(e.db, loss.Seen{}), func() {})
}

// await holds the condition until the loss is settled. It calls marked whenever it has found the mark in place.
func (e *Group) await(ctx context.Context, w *loss.Detector, marked func()) error {
	var failing reminder.Reminder
	err := w.Await(ctx, func(revision int64, err error) {
		if err == nil {
			e.conditions.Set(e.lostCondition(revision))
			marked()
			return
		}
		if !e.conditions.Holds(condition.WritesLost) {
			e.conditions.Set(e.lostCondition(e.store.Data.Index().Rev))
		}
		if !errors.Is(err, drivers.ErrConflict) && failing.Due(err.Error()) {
			e.logger.Warn("the loss of writes cannot be checked or recorded in the database; trying again", "error", err)
		}
	})
	if errors.Is(err, loss.ErrSettled) {
		e.conditions.Clear(condition.WritesLost)
	}
	return err
}

func (e *Group) lostCondition(revision int64) condition.Condition {
	return condition.Condition{Name: condition.WritesLost, Text: (&loss.Error{Revision: revision}).Error(), Plan: e.lossPlan}
}
