package ship

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has the keeper's work on a server that is not in charge.

const (
	// claimTime is how long the server in charge may take from giving the store its identity to its first object.
	claimTime = 10 * time.Second
	// lateUpload is how long its upload may be overdue.
	lateUpload = 30 * time.Second
)

// stall is a state of the backup that lacks changes of the store. The zero value means that the backup lacks none.
type stall struct {
	since time.Time
	state backupState
}

type backupState struct {
	store    archive.StoreID
	timeline archive.TimelineID
	revision int64
}

// standBy notes how far another server has brought the backup. The listing began at the given time.
func (k *keeper) standBy(ctx context.Context, catalog *archive.Catalog, began time.Time) error {
	ix := k.source.Store.Index()
	store := catalog.Store(archive.StoreIDOf(ix))
	t, reason, err := k.findContinued(ctx, store, ix)
	apart := k.uploadsMissing(store, ix, began)
	k.reportNotShared(apart)
	// A place can look empty while its mount is lost. So the end that an earlier listing has shown counts too.
	kept := k.current().kept
	release := apart && t == nil && (kept.Position == 0 || outOfReach(k.logContinues(ctx, kept, ix)))
	k.update(func(st *state) {
		switch {
		case st.cursor != nil || err != nil || k.source.InCharge():
		case release:
			st.unchained = true // rule SH12
		case t != nil:
			if st.kept != t.Head().End || k.stall == (stall{}) {
				st.safeAt = time.Now() // if this server takes over, its metric counts from here
			}
			st.kept, st.unchained = t.Head().End, false
		case reason == archive.Diverged && store.Timelines[0].Reached.Revision >= ix.Rev:
			st.kept, st.unchained, st.safeAt = ix.End, false, time.Now() // this server is behind the backup
		}
	})
	return err
}

// outOfReach reports whether err means that the log can never be followed from an end. Damage does not count, because it may be healed.
func outOfReach(err error) bool {
	return errors.Is(err, drivers.ErrScrubbed) || errors.Is(err, drivers.ErrDiverged)
}

// uploadsMissing reports whether the backup has stood still for too long, while it lacked changes. The store may be nil.
func (k *keeper) uploadsMissing(store *archive.Store, ix *mvcc.Index, listed time.Time) bool {
	now, limit := backupState{store: archive.StoreIDOf(ix)}, 2*k.opts.Interval+lateUpload
	lacks := ix.Rev > 1
	switch {
	case store != nil:
		top := store.Timelines[0]
		settings, _ := top.Settings()
		limit = max(limit, 2*settings.Interval+lateUpload)
		now.timeline, now.revision = top.ID, top.Reached.Revision
		if lacks = ix.Rev > now.revision; top.Head() == nil {
			limit += firmBase
		}
	case now.store != 0:
		lacks, limit = true, claimTime
	}
	switch {
	case !lacks:
		k.stall = stall{}
	case k.stall.since.IsZero() || k.stall.state != now:
		k.stall = stall{time.Now(), now}
	}
	missing := lacks && listed.Sub(k.stall.since) >= limit
	k.soon = store == nil && !missing && time.Since(k.started) < time.Minute
	return missing
}

func (k *keeper) reportNotShared(apart bool) {
	if !apart {
		k.opts.Conditions.Clear(condition.BackupNotShared)
		return
	}
	c := condition.Condition{Name: condition.BackupNotShared, Text: fmt.Sprintf("the leader's uploads do not arrive in %s", k.opts.Place)}
	if k.source.NotSharedPlan != nil {
		c.Plan = k.source.NotSharedPlan()
	}
	c.Plan = c.Plan.OrIf("the leader reports that its uploads fail", remedy.Follow(condition.BackupFailing))
	k.opts.Conditions.Set(c)
}
