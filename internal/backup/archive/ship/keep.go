package ship

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// quietRounds is how many listings must show no rival before this server claims to be alone.
	quietRounds = 5
	// A listing is paid for by pages of 1,000 names. So each objectsPerRound objects add a round to the wait, up to maxStretch rounds.
	objectsPerRound, maxStretch = 2000, 5
	// maxBaseAge is the longest stretch of changes between two bases.
	maxBaseAge = 24 * time.Hour
	// baseRatio is how much larger than its base the log may become. Each base costs an upload of the whole store.
	baseRatio = 4
	// maxBaseWait limits the wait after failed bases.
	maxBaseWait = time.Hour
)

// keeper does the upkeep of the place: it lists, takes bases, merges and removes. Only its own goroutine uses its fields.
type keeper struct {
	*Shipper
	reminder logging.Reminder
	clock    clock
	// objects is the number of objects in the last listing.
	objects int
	// quiet counts the rounds since the last sign of a rival.
	quiet int
	// proved has the merged objects that were read back. The value becomes true a round later, and their sources may then be removed.
	proved map[string]bool
	// bad has the objects that could not be merged, because they are damaged.
	bad map[string]bool
	// unproved has the objects of the last listing that may belong to a clone, because the log no longer has their position.
	unproved []*archive.Object
	// yieldUntil is when a longer retention in the notes of the server's own timeline stops counting.
	yieldUntil time.Time

	// No base is tried before nextBase. failedBases counts the failures in a row, and baseFailure is the last one.
	nextBase    time.Time
	failedBases int
	baseFailure error
	// based is when the last base was complete.
	based time.Time

	// The remaining fields are for a server that is not in charge.
	stall stall
	// soon shortens the rounds while a server that has just started waits for the leader's first object.
	soon    bool
	started time.Time
}

func (k *keeper) run(ctx context.Context) {
	k.proved, k.bad = map[string]bool{}, map[string]bool{}
	k.started = time.Now()
	for {
		if err := k.runRound(ctx); err != nil && ctx.Err() == nil {
			k.failed(&k.reminder, "the upkeep of the continuous backup failed, and will be tried again", err)
		}
		pause := k.betweenListings(k.round)
		if k.soon {
			pause = min(pause, claimTime/2)
		}
		if running := k.serveRequests(ctx, pause); !running {
			return
		}
	}
}

// roundOf returns the shortest time between two listings of a server with this interval.
func roundOf(interval time.Duration) time.Duration {
	return min(max(12*interval, time.Second), 5*time.Minute)
}

// betweenListings stretches a round by the size of the last listing.
func (k *keeper) betweenListings(round time.Duration) time.Duration {
	return round * time.Duration(min(1+k.objects/objectsPerRound, maxStretch))
}

// runRound lists the place, and does the upkeep that the listing calls for.
func (k *keeper) runRound(ctx context.Context) error {
	inCharge, st := k.source.InCharge(), k.current()
	c, began := st.cursor, time.Now()
	k.soon = false
	if inCharge {
		k.stall = stall{}
		k.reportNotShared(false)
	}
	if inCharge && c == nil { // the uploader has not found the end of its chain
		if st.refused {
			return k.makeRoom(ctx)
		}
		return nil // the uploader lists the place
	}
	catalog, err := k.list(ctx)
	if err != nil {
		k.stall = stall{} // nobody can upload to a place that is away
		k.reportNotShared(false)
		k.publish(nil)
		return err
	}
	k.objects = 0
	for _, store := range catalog.Stores {
		for _, t := range store.Timelines {
			k.objects += t.Objects
		}
	}
	if !inCharge {
		k.clock = clock{} // another clock dates the objects now, so the next takeover counts as a start
		return k.standBy(ctx, catalog, began)
	}
	store := catalog.Store(c.store)
	t, err := k.checkListing(ctx, store, c)
	k.publish(k.newListing(began, catalog, c))
	if err != nil || t == nil {
		return err
	}
	// All tasks work on the same listing, and one that fails does not hold up the others. The merge reads objects that may expire, so it
	// comes before the expiry.
	unusedErr := k.removeUnused(ctx, t)
	mergeErr := k.merge(ctx, t, c)
	expireErr := k.expire(ctx, store, t)
	err = errors.Join(unusedErr, mergeErr, expireErr)
	if errors.Is(err, fs.ErrNotExist) {
		return err // another server may have merged the object, so the next listing decides whether a base is due
	}
	return errors.Join(err, k.takeBaseIfDue(ctx, t))
}

// makeRoom removes what has expired, although uploads fail. Otherwise a place that is full would stay full for ever.
func (k *keeper) makeRoom(ctx context.Context) error {
	if k.opts.KeepFor == 0 {
		return nil
	}
	catalog, err := k.list(ctx)
	if err != nil {
		return nil // the uploader reports that
	}
	ix := k.source.Store.Index()
	store := catalog.Store(archive.StoreIDOf(ix))
	own, reason, err := k.findContinued(ctx, store, ix)
	if store == nil || err != nil {
		return err
	}
	if reason == archive.Gap { // the outage has outlasted the log, but the newest whole timeline is still this store's history
		own = store.Timelines[slices.IndexFunc(store.Timelines, func(t *archive.Timeline) bool { return t.Head() != nil })]
	}
	return k.expire(ctx, store, own)
}

// checkListing compares the listing with the cursor, which is older, and stores the notes and claims that the listing calls for.
// It returns the cursor's timeline, or nil if nothing may be merged or removed in this round.
func (k *keeper) checkListing(ctx context.Context, store *archive.StoreBackup, c *cursor) (*archive.Timeline, error) {
	t := c.in(store)
	if t == nil {
		k.vanished()
		return nil, errors.New("objects of the backup have vanished: they will be uploaded again, or a new base will be taken")
	}
	// The index must be newer than the listing. Otherwise another server's upload would look like another history.
	ix, err := k.source.Store.Linearizable(ctx)
	if err != nil {
		return nil, err
	}
	forked, err := k.noteFork(ctx, store, t, ix)
	if err != nil {
		return nil, err
	}
	if forked || k.cursorOutdated(ctx, store, c, ix) {
		k.relist()
		return nil, nil
	}
	// A clone with a shorter retention is about to remove this server's moments. A newer note with the longer retention stops it.
	if noted, ok := t.Settings(); ok && k.settings().Outlasts(noted.KeepFor) {
		if err := k.noteSettings(ctx, store, t); err != nil {
			return nil, err
		}
	}
	if err := k.keepNewest(ctx, store, t); err != nil {
		return nil, err
	}
	return t, k.reviewBuried(ctx, store, t, ix)
}

// cursorOutdated reports whether another server's uploads require the uploader to look for the end of its chain again.
func (k *keeper) cursorOutdated(ctx context.Context, store *archive.StoreBackup, c *cursor, ix *mvcc.Index) bool {
	own, top := c.in(store), store.Timelines[0]
	head := own.Head()
	onChain := head.End == c.end || slices.ContainsFunc(head.Logs, func(o *archive.Object) bool { return o.From == c.end })
	switch {
	case !onChain:
		return true // another server of this store has uploaded a longer object across the cursor
	case errors.Is(k.logContinues(ctx, head.End, ix), drivers.ErrDiverged):
		return true // a clone has continued the timeline with its own history
	case top == own, top.Head() == nil, top.IsForked():
		return false
	}
	// Two servers of this store may have begun a timeline at once. The newer timeline wins if the log continues it too.
	return k.logContinues(ctx, top.Head().End, ix) == nil
}

// noteFork compares the loose ends of a timeline with the log. It reports whether the timeline has two histories, and stores that in a note.
//
// A loose end is usually a duplicate from another server of this store, and is removed after a merge. But it may have the only copy of a
// clone's writes. So this comparison comes before any merge or removal. After a fork both clones begin a new timeline.
func (k *keeper) noteFork(ctx context.Context, store *archive.StoreBackup, t *archive.Timeline, ix *mvcc.Index) (bool, error) {
	if t.IsForked() {
		return true, nil
	}
	var unproved []*archive.Object
	for _, tip := range t.LooseEnds() {
		switch err := k.logContinues(ctx, tip.To, ix); {
		case errors.Is(err, drivers.ErrDiverged):
			return true, k.note(ctx, t, store.NewNote(t, archive.Forked))
		case err != nil:
			unproved = append(unproved, tip)
		}
	}
	k.unproved = t.LeadingTo(unproved...)
	return false, nil
}

// keepNewest writes a higher claim if this server's timeline is not the newest one. Otherwise a restore would choose another history than
// the one that runs.
func (k *keeper) keepNewest(ctx context.Context, store *archive.StoreBackup, t *archive.Timeline) error {
	k.quiet++
	top := store.Timelines[0]
	// An earlier leader has sent a claim with the same number, and it has arrived late. No base follows it, so there is no rival.
	lateClaim := top != t && top.Rank == t.Rank && top.Head() == nil && !t.Contested
	switch {
	case lateClaim:
		return k.claim(ctx, store.ID, t.ID, top.Rank+1, archive.Alone)
	case top != t:
		// A clone has overtaken this server. While the highest claim has the reason Rival, a reader refuses to choose between the two.
		k.quiet = 0
		k.reportRival(store, top)
		return k.claim(ctx, store.ID, t.ID, top.Rank+1, archive.Rival)
	case t.Contested && k.quiet < quietRounds:
		// The rival may not have listed the place since this server's last claim.
		if len(store.Timelines) > 1 {
			k.reportRival(store, store.Timelines[1])
		}
		return nil
	case t.Contested:
		// The rival has stopped.
		if err := k.claim(ctx, store.ID, t.ID, t.Rank+1, archive.Alone); err != nil {
			return err
		}
	}
	k.endRival()
	return nil
}

// relist makes the uploader list the place before its next upload.
func (s *Shipper) relist() { s.update(func(st *state) { st.cursor = nil }) }

// baseDue reports whether the span needs a new base.
func (k *keeper) baseDue(span *archive.Span) bool {
	base, keys := span.Bases[0], archive.KeysOf(k.opts.Recipients)
	for _, b := range span.Bases {
		if b.To == span.End && b.Parts[0].Keys == keys {
			return false // another base would be the same
		}
		if span.Borders(b) {
			base = b
		}
	}
	if base.Parts[0].Keys != keys {
		return true // a restore would need a former key
	}
	var logged int64
	for _, o := range span.Logs[span.After(base.To.Position):] {
		if k.bad[o.Name()] {
			return true // a restore would fail at this object
		}
		logged += o.Size
	}
	// A restore would replay too much.
	manyEntries := span.End.Position-base.To.Position >= k.tuning.baseEntries
	manyBytes := logged >= max(baseRatio*base.Size(), k.tuning.baseBytes)
	// Objects expire only up to a base, so a store with few writes needs new bases too.
	dated := !walltime.Undated(span.Last.Time.UnixMilli(), base.Latest)
	old := dated && span.Last.Time.Sub(base.Last().Time).Abs() >= baseAge(k.opts.KeepFor)
	return manyEntries || manyBytes || old
}

// baseAge returns the longest stretch of changes between two bases.
func baseAge(keepFor time.Duration) time.Duration {
	if keepFor == 0 {
		return maxBaseAge
	}
	return min(maxBaseAge, keepFor/2)
}

// takeBaseIfDue takes a base if one is due, or if the newest one is bad.
func (k *keeper) takeBaseIfDue(ctx context.Context, t *archive.Timeline) error {
	if time.Now().Before(k.nextBase) {
		return nil
	}
	if !k.baseDue(t.Head()) {
		if good, err := k.lastBaseIntact(ctx, t.Head()); good || err != nil {
			return err
		}
	}
	return k.takeBase(ctx)
}

// takeBase asks the uploader for a moment at the end of a log object, and uploads a base of that moment.
func (k *keeper) takeBase(ctx context.Context) error {
	defer k.update(func(st *state) { st.laterBase = pin{} })
	reply := make(chan *moment, 1)
	select {
	case k.wanted <- reply:
	case <-ctx.Done():
		return ctx.Err()
	}
	m := <-reply
	if m == nil {
		return nil // the uploader has reported why
	}
	if err := k.writeBase(ctx, m, true); err != nil {
		k.failedBases++
		k.baseFailure = err
		k.nextBase = time.Now().Add(wait.Backoff{First: k.round, Max: maxBaseWait}.Pause(k.failedBases))
		return err
	}
	k.failedBases = 0
	k.based = time.Now()
	k.logger.Info("the continuous backup has a new base", "revision", m.rev, "took", time.Since(m.at))
	return nil
}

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
	k.opts.Conditions.Set(condition.Condition{Name: condition.BackupNotShared, Text: fmt.Sprintf("the leader's uploads do not arrive in %s", k.opts.Place)})
}
