package cluster

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// A member without a leader compares its data with the backups. A recovery from a member that is behind the backup would bury writes
// that a restore could save. The destination may hang, so a goroutine of its own reads it.

const (
	// A member that cannot be reached may still upload, so a comparison is soon out of date. The time from one to the next is
	// refreshFactor times what the first took, within these bounds.
	minRefresh, maxRefresh, refreshFactor = 2 * time.Second, 30 * time.Second, 20
	// backupTimeout limits a comparison.
	backupTimeout = 2 * time.Minute
)

// backupPatience is how long a plan or an order to recover waits for a comparison. The command waits 30 s by default.
const backupPatience = 15 * time.Second

// DataExtent describes a member's data, for a comparison with the backups.
type DataExtent struct {
	// Store is the ID in the continuous backup, or 0 if the member has none.
	Cluster, Store     uint64
	Revision, Position int64
	Lineage            *lineage.Lineage
	// Unapplied has the ends of the later batches that a recovery would keep.
	Unapplied []drivers.End
}

var (
	backupUncompared = &peerspb.Backup{Unknown: selfmanage.Uncompared}
	backupUnread     = &peerspb.Backup{Unknown: "its destination has not responded yet"}
)

// comparison is one call of Options.CompareBackup.
type comparison struct {
	began time.Time
	done  chan struct{}
	// These are set before done is closed.
	result *peerspb.Backup
	took   time.Duration
}

// backupWatch compares a member with the backups. Only manager.run calls its methods.
type backupWatch struct {
	*replica
	compareBackup func(context.Context, DataExtent) *peerspb.Backup // nil without backups
	backup        atomic.Pointer[peerspb.Backup]                    // the newest comparison; any goroutine may read it
	comparison    *comparison
}

// compare begins a comparison, unless one runs, or is fresh and younger than maxAge. It publishes the result of a finished one.
func (w *backupWatch) compare(ctx context.Context, maxAge time.Duration) {
	if w.compareBackup == nil {
		return
	}
	if c := w.comparison; c != nil {
		if !wait.Closed(c.done) {
			if time.Since(c.began) > backupPatience { // a destination that hangs must not block the recovery
				w.backup.CompareAndSwap(backupUncompared, backupUnread)
			}
			return
		}
		w.backup.Store(c.result)
		freshFor := min(max(c.took*refreshFactor, minRefresh), maxAge)
		if time.Since(c.began) < freshFor {
			return
		}
	}
	ix := w.store.Index()
	c := &comparison{began: time.Now(), done: make(chan struct{})}
	own := DataExtent{Cluster: w.Self().Cluster, Store: ix.Identity().Store, Revision: ix.Rev, Position: ix.End.Position}
	own.Lineage, own.Unapplied = ix.Lineage(), w.log.Unapplied()
	w.comparison = c
	go func() {
		defer close(c.done)
		ctx, cancel := context.WithTimeout(ctx, backupTimeout)
		defer cancel()
		c.result = w.compareBackup(ctx, own)
		c.took = time.Since(c.began)
	}()
}

// compareNow publishes a comparison for an order to recover. An earlier result does not count.
func (w *backupWatch) compareNow(ctx context.Context) {
	if w.compareBackup == nil {
		return
	}
	w.compare(ctx, 0)
	select {
	case <-w.comparison.done:
		w.backup.Store(w.comparison.result)
	case <-time.After(backupPatience):
		w.backup.Store(backupUnread)
	case <-ctx.Done():
		w.backup.Store(backupUnread)
	}
}

// forgetComparison is called while the member has a leader, and so gets new data.
func (w *backupWatch) forgetComparison() {
	w.comparison = nil
	if w.compareBackup != nil {
		w.backup.Store(backupUncompared)
		w.conditions.Clear(condition.NewerBackup)
	}
}

// reportBackup keeps the condition newer_backup on the member that the advice names.
func (w *backupWatch) reportBackup(outage selfmanage.Outage) {
	if b := outage.Backup; outage.Newest == w.Self().Member && b.GetNewer() != "" {
		w.conditions.Set(condition.Condition{
			Name: condition.NewerBackup, Text: "the cluster has lost quorum, and the backup is newer than every running member: " + b.Newer, Plan: outage.Plan,
		})
		return
	}
	w.conditions.Clear(condition.NewerBackup)
}
