package equals

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// raiseAtStart raises the revision if the log may have gone back while no server remembered it. The log records the
// database in which it lies, its home. Another home means a failover or a dump, after which clients may have seen higher revisions.
func (e *Group) raiseAtStart(ctx context.Context) (err error) {
	ctx = sqllog.WithCaller(ctx, mvcc.ServerItself)
	before, now := e.store.Data.Index(), e.store.Options().Machine.Now
	by := func() int64 { return headroom.First(headroom.Suspected, before.Rev, now()) - before.Rev }
	switch {
	case e.db == nil && e.forgetful && headroom.Floor(now()) > 0: // without a clock, each run would get the same revisions anyway
		_, err = e.store.Data.Do(ctx, &mvcc.Bump{By: by()}, 0)
	case e.db == nil:
	case before.Home().Name == 0, e.seen != loss.Seen{}: // checkLoaded has compared the log with what this process remembers
		if err = e.recordHome(ctx, 0); errors.Is(err, drivers.ErrReadOnly) {
			return nil // no raise is due, so the record can wait
		}
	default: // a host does not wait, because it loads the store again
		for err = e.recordHome(ctx, by()); errors.Is(err, drivers.ErrReadOnly) && !e.store.Options().SharesProcess(); err = e.recordHome(ctx, by()) {
			const text = "the database was promoted, copied or restored, and is read-only, so the server waits until it can raise the revision"
			plan := remedy.Do(remedy.SetDatabase("default_transaction_read_only", "off"))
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
