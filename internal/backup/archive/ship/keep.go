package ship

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/status/condition"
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

// keeper looks after the objects in the place.
type keeper struct {
	*Shipper
	reminder reminder.Reminder
	clock    clock
	// objects is the number of objects in the last listing.
	objects int
	// quiet counts the rounds since the last sign of a rival.
	quiet int
	// proved has the merged objects that were read back, and is true for those whose sources may go.
	proved map[string]bool
	// bad has the objects that could not be merged.
	bad map[string]bool
	// unproved has the objects of the last listing that may belong to a clone, because the log no longer has their position.
	unproved []*archive.Object
	// yieldUntil is when a longer retention in the notes of the server's own timeline stops counting.
	yieldUntil time.Time
	// No base is tried before nextBase. failedBases counts the failures in a row.
	nextBase    time.Time
	failedBases int
	baseFailure error
	// based is when the last base was complete.
	based time.Time
	stall stall
	// soon is set while a server that has just started waits for the leader's first object.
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
		if !k.serveRequests(ctx, pause) {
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

// runRound makes one round.
func (k *keeper) runRound(ctx context.Context) error {
	inCharge, st := k.source.InCharge(), k.current()
	c, began := st.cursor, time.Now()
	if k.soon = false; inCharge {
		k.stall = stall{}
		k.reportNotShared(false)
	}
	if inCharge && c == nil {
		if st.refused {
			return k.makeRoom(ctx)
		}
		return nil // the uploader lists the place
	}
	catalog, err := k.list(ctx)
	if err != nil {
		k.stall = stall{} // nobody can upload to a place that is away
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
	// All tasks work on the same listing. The merge reads objects that may expire, so it comes first.
	err = errors.Join(k.removeUnused(ctx, t), k.merge(ctx, t, c), k.expire(ctx, store, t))
	if errors.Is(err, fs.ErrNotExist) {
		return err // another server may have merged the object, so the next listing decides whether a base is due
	}
	return errors.Join(err, k.takeBaseIfDue(ctx, t))
}

// makeRoom removes what has expired, while uploads fail. The place may be full.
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
	if reason == archive.Gap {
		own = store.Timelines[slices.IndexFunc(store.Timelines, func(t *archive.Timeline) bool { return t.Head() != nil })]
	}
	return k.expire(ctx, store, own)
}

// checkListing compares the listing with the cursor, which is older. It returns the cursor's timeline if that may be worked on.
func (k *keeper) checkListing(ctx context.Context, store *archive.Store, c *cursor) (*archive.Timeline, error) {
	t := c.in(store)
	if t == nil {
		k.vanished()
		return nil, errors.New("objects of the backup have vanished: they will be uploaded again, or a new base will be taken")
	}
	head := t.Head()
	// The chain misses the cursor if another server has uploaded to this timeline.
	missed := head.End != c.end && !slices.ContainsFunc(head.Logs, func(o *archive.Object) bool { return o.From == c.end })
	ix, err := k.source.Store.Linearizable(ctx)
	if err != nil {
		return nil, err
	}
	forked, err := k.noteFork(ctx, store, t, ix)
	if err != nil {
		return nil, err
	}
	top := store.Timelines[0]
	// In the last case, two servers of this store began a timeline at once.
	if missed || forked || errors.Is(k.logContinues(ctx, head.End, ix), drivers.ErrDiverged) ||
		top != t && top.Head() != nil && !top.IsForked() && k.logContinues(ctx, top.Head().End, ix) == nil {
		k.relist()
		return nil, nil
	}
	if noted, ok := t.Settings(); ok && k.settings().Outlasts(noted.KeepFor) { // a clone has noted a shorter retention (rule SH11)
		if err := k.noteSettings(ctx, store, t); err != nil {
			return nil, err
		}
	}
	if err := k.keepNewest(ctx, store, t); err != nil {
		return nil, err
	}
	return t, k.reviewBuried(ctx, store, t, ix)
}

// noteFork compares the loose ends of a timeline with the log, and reports whether the timeline has two histories (rule SH8).
func (k *keeper) noteFork(ctx context.Context, store *archive.Store, t *archive.Timeline, ix *mvcc.Index) (bool, error) {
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

// keepNewest keeps this server's timeline the newest one (rule SH4).
func (k *keeper) keepNewest(ctx context.Context, store *archive.Store, t *archive.Timeline) error {
	k.quiet++
	switch top := store.Timelines[0]; {
	case top != t && top.Rank == t.Rank && top.Head() == nil && !t.Contested: // the late claim of an earlier leader
		return k.claim(ctx, store.ID, t.ID, top.Rank+1, archive.Alone)
	case top != t:
		k.quiet = 0
		k.reportRival(store, top, condition.BuriedWrites) // the rival runs, and would bury more
		return k.claim(ctx, store.ID, t.ID, top.Rank+1, archive.Rival)
	case !t.Contested:
	case k.quiet < quietRounds:
		if len(store.Timelines) > 1 {
			k.reportRival(store, store.Timelines[1])
		}
		return nil
	default:
		if err := k.claim(ctx, store.ID, t.ID, t.Rank+1, archive.Alone); err != nil {
			return err
		}
	}
	k.endRival()
	return nil
}

// relist makes the uploader list the place before its next upload.
func (s *Shipper) relist() { s.update(func(st *state) { st.cursor = nil }) }

// baseDue reports whether a restore would replay too much, or would need a former key. A base is also due if only that lets old objects
// expire.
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
		return true
	}
	var logged int64
	for _, o := range span.Logs[span.After(base.To.Position):] {
		if k.bad[o.Name()] {
			return true
		}
		logged += o.Size
	}
	return span.End.Position-base.To.Position >= k.tuning.baseEntries || logged >= max(baseRatio*base.Size(), k.tuning.baseBytes) ||
		!walltime.Undated(span.Last.Time.UnixMilli(), base.Latest) && span.Last.Time.Sub(base.Last().Time).Abs() >= baseAge(k.opts.KeepFor)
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
