package equals

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog"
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
	var failing logging.Reminder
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

// raiseAtStart raises the revision if the log may have gone back while no server remembered it. The log records the
// database in which it lies, its home. Another home means a failover or a dump, after which clients may have seen higher revisions.
func (e *Group) raiseAtStart(ctx context.Context) (err error) {
	ctx = sqllog.WithCaller(ctx, mvcc.ServerItself)
	before, now := e.store.Data.Index(), e.store.Options().Machine.Now
	by := func() int64 { return lineage.FirstRevision(lineage.CauseSuspected, before.Rev, now()) - before.Rev }
	switch {
	case e.db == nil && e.forgetful && lineage.RevisionFloor(now()) > 0: // without a clock, each run would get the same revisions anyway
		_, err = e.store.Data.Do(ctx, &mvcc.Bump{By: by()}, 0)
	case e.db == nil:
	case before.Home().Name == 0, e.seen != loss.Seen{}: // checkLoaded has compared the log with what this process remembers
		if err = e.recordHome(ctx, 0); errors.Is(err, drivers.ErrReadOnly) {
			return nil // no raise is due, so the record can wait
		}
	default: // a host does not wait, because it loads the store again
		for err = e.recordHome(ctx, by()); errors.Is(err, drivers.ErrReadOnly) && !e.store.Options().SharesProcess(); err = e.recordHome(ctx, by()) {
			const text = "the database was promoted, copied or restored, and is read-only, so the server waits until it can raise the revision"
			// Operators use that setting to fence off an old primary.
			plan := remedy.If("no other copy of this database takes writes", remedy.SetDatabase("default_transaction_read_only", "off"))
			e.conditions.Set(condition.Condition{Name: condition.StorageFailing, Text: text, Plan: plan})
			wait.Sleep(ctx, time.Second)
		}
		e.conditions.Clear(condition.StorageFailing)
	}
	if raised := e.store.Data.Index().Home().Suspected; raised > before.Rev {
		e.logger.Warn("the database was promoted or restored while no server watched it, and may have lost writes. "+
			"The revision was raised and compacted, so clients that watch will list again", "from", before.Rev, "to", raised)
	}
	return err
}

// BeforeRevision writes the first record, if the start could not. Without it, a later start would not notice that new revisions are lost.
func (e *Group) BeforeRevision(ctx context.Context) (err error) {
	if name := e.home.Load(); name != 0 && e.store.Data.Index().Home().Name == 0 {
		_, err = e.store.Data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), &mvcc.Home{Name: name}, 0)
	}
	return err
}

func (e *Group) recordHome(ctx context.Context, raise int64) error {
	epoch := e.db.Epoch()
	name, err := e.db.Home(ctx)
	if err == nil && name != e.store.Data.Index().Home().Name {
		e.home.Store(name)
		_, err = e.store.Data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), &mvcc.Home{Name: name, Raise: raise}, 0)
	}
	if err == nil {
		e.epoch = epoch
	}
	return err
}

// followHome spares the next start a raise after a failover that has lost nothing. The append fails if the log lacks what this server has seen.
func (e *Group) followHome(ctx context.Context) error {
	for wait.Sleep(ctx, time.Second) {
		if e.db.Epoch() != e.epoch {
			_ = e.recordHome(ctx, 0) // the next round tries again
		}
	}
	return nil
}
