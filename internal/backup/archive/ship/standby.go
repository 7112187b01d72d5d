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

// standBy is the keeper's round on a server that is not in charge. It notes how far the leader has brought the backup. began is when
// the listing began.
//
// This server may have to continue the backup. So it keeps the log after the last end that it has seen, even if the uploads have
// stopped, for as long as the store has room. Otherwise a takeover would leave a gap.
func (k *keeper) standBy(ctx context.Context, catalog *archive.Catalog, began time.Time) error {
	ix := k.source.Store.Index()
	store := catalog.Store(archive.StoreIDOf(ix))
	t, reason, err := k.findContinued(ctx, store, ix)
	notShared := k.trackStall(store, ix, began)
	k.reportNotShared(notShared)

	// The leader may upload to another place. If there is no end here to continue, keeping the log would only fill the store.
	// But a place also looks empty while its mount is lost. So the end that an earlier listing has shown counts too.
	kept := k.current().kept
	nothingToContinue := notShared && t == nil && (kept.Position == 0 || outOfReach(k.logContinues(ctx, kept, ix)))
	k.update(func(st *state) {
		switch {
		case err != nil, st.cursor != nil, k.source.InCharge():
			// The comparison has failed, or this server has taken over since the listing.
		case nothingToContinue:
			st.unchained = true
		case t != nil:
			if st.kept != t.Head().End || k.stall == (stall{}) {
				st.safeAt = time.Now() // if this server takes over, its metric counts from here
			}
			st.kept, st.unchained = t.Head().End, false
		case reason == archive.Diverged && store.Timelines[0].Reached.Revision >= ix.Rev:
			// This server is behind the backup, so the backup needs none of its present entries.
			st.kept, st.unchained, st.safeAt = ix.End, false, time.Now()
		}
	})
	return err
}

// outOfReach reports whether err means that the log can never be followed from an end. Damage does not count, because it may be healed.
func outOfReach(err error) bool {
	return errors.Is(err, drivers.ErrScrubbed) || errors.Is(err, drivers.ErrDiverged)
}

// trackStall updates keeper.stall and keeper.soon from a listing. It reports whether the backup has stood still for too long, while it
// lacked changes. The store may be nil.
func (k *keeper) trackStall(store *archive.StoreBackup, ix *mvcc.Index, listed time.Time) bool {
	now, limit := backupState{store: archive.StoreIDOf(ix)}, 2*k.opts.Interval+lateUpload
	lacks := ix.Rev > 1
	switch {
	case store != nil:
		top := store.Timelines[0]
		settings, _ := top.Settings()
		limit = max(limit, 2*settings.Interval+lateUpload)
		now.timeline, now.revision = top.ID, top.Reached.Revision
		lacks = ix.Rev > now.revision
		if top.Head() == nil { // the leader is taking the first base
			limit += firmBase
		}
	case now.store != 0: // the leader has given the store its identity, and its first claim must follow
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

func (k *keeper) reportNotShared(notShared bool) {
	if !notShared {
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
