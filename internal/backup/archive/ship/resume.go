package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// errNotOurs means that a stopping server has nothing to add to the backup, and is not the one to begin a timeline.
var errNotOurs = errors.New("another server keeps the backup")

// errOldListing means that the place must be listed again.
var errOldListing = errors.New("another server may have uploaded since the listing")

// resume lists the place, and returns the end of the span that the log continues. If there is none, it begins a timeline: objects on
// top of another history would restore a store that never existed. last is set if the server is stopping.
func (u *uploader) resume(ctx context.Context, last bool) (*cursor, error) {
	for {
		if c, err := u.resumeOnce(ctx, last); !errors.Is(err, errOldListing) {
			return c, err
		}
	}
}

func (u *uploader) resumeOnce(ctx context.Context, last bool) (*cursor, error) {
	tenure := u.source.Tenure()
	mark, err := u.sharedMark(ctx)
	if err != nil {
		return nil, err
	}
	catalog, err := u.list(ctx)
	if err != nil {
		return nil, err
	}
	ix := u.source.Store.Index()
	inCharge := u.source.InCharge()
	deposed := func() bool { return inCharge && (!u.source.InCharge() || u.source.Tenure() != tenure) }
	// A store that has gone back must raise its revision before it claims a timeline. The next start compares the store only with its own
	// timeline and the newer ones, so it would miss the loss.
	if inCharge && u.source.Compare != nil {
		if err := u.source.Compare(ctx); err != nil {
			return nil, err
		}
	}
	if inCharge {
		// The index must be newer than the listing. Otherwise another server's upload would look like another history.
		if ix, err = u.source.Store.Linearizable(ctx); err != nil {
			return nil, err
		}
	}
	// A stopping leader resigns first. It must not leave the first base to a successor that is stopping too.
	resigned := last && !inCharge && u.ledLately()
	if ix.Identity().Store == 0 {
		if resigned {
			return nil, errors.New("the backup has not begun")
		}
		if !inCharge {
			return nil, errNotOurs
		}
		if ix, err = u.identify(ctx, catalog, ix); err != nil {
			return nil, fmt.Errorf("give the store an identity: %w", err)
		}
	}
	id := archive.StoreIDOf(ix)
	store := catalog.Store(id)
	hasOthers := slices.ContainsFunc(catalog.Stores, func(s *archive.StoreBackup) bool { return s != store })
	if hasOthers && !u.warned {
		u.warned = true
		u.logger.Warn("the destination has the continuous backup of another store too: a restore will need --backup-store, and nothing removes that backup", "own_store", id.String())
	}
	t, reason, err := u.findContinued(ctx, store, ix)
	// To a leader that has resigned, a diverged backup may only be its successor's, which is ahead.
	mayBegin := inCharge || resigned && reason != archive.Diverged
	switch {
	case err != nil:
		return nil, err
	case deposed(): // a read can wait for a new leader, which may have begun a timeline
		return nil, errOldListing
	case t == nil && !mayBegin:
		return nil, errNotOurs
	}
	if err := u.checkEncryption(ctx, catalog, store, t); err != nil {
		return nil, err
	}
	if t == nil {
		if err := u.stillCurrent(ctx, store, mark); err != nil {
			return nil, err
		}
		if err := u.prepareTimeline(ctx, id, store, reason); err != nil {
			return nil, err
		}
		if deposed() { // those uploads can hang until a successor has begun its own timeline
			return nil, errOldListing
		}
		return u.begin(ctx, id, reason)
	}
	c := &cursor{store: id, timeline: t.ID, end: t.Head().End, rev: t.Head().Last.Revision}
	c.noted = archive.LineageAt{Lineage: t.Lineage, Revision: c.rev}
	next := c
	if inCharge {
		if err := u.takeCharge(ctx, store, t, ix); err != nil {
			return nil, err
		}
	} else if !last { // the charge may return before the next step, which must then take it
		next = nil
	}
	u.update(func(st *state) { st.cursor, st.kept, st.unchained = next, c.end, false })
	return c, nil
}

// sharedMark returns the scrub mark of a log that other servers may scrub. For any other log it returns 0.
func (u *uploader) sharedMark(ctx context.Context) (int64, error) {
	if _, shared := u.source.Log.(drivers.Shared); !shared {
		return 0, nil
	}
	bounds, err := u.source.Log.ReadIndex(ctx)
	return bounds.Scrubbed, err
}

// stillCurrent returns errOldListing if the scrub mark has passed the end of a timeline since before the listing.
//
// On a shared log, another server may upload and then scrub at any time. The old listing then shows a gap that does not exist, and this
// server would begin a timeline for nothing.
func (u *uploader) stillCurrent(ctx context.Context, store *archive.StoreBackup, before int64) error {
	now, err := u.sharedMark(ctx)
	if err != nil || store == nil {
		return err
	}
	for _, t := range store.Timelines {
		if head := t.Head(); head != nil && before < head.End.Position && head.End.Position <= now {
			return errOldListing
		}
	}
	return nil
}

// takeCharge makes a timeline that the log continues the newest one, and reports what the store lacks.
func (u *uploader) takeCharge(ctx context.Context, store *archive.StoreBackup, t *archive.Timeline, ix *mvcc.Index) error {
	if err := u.noteSettings(ctx, store, t); err != nil {
		return err
	}
	if top := store.Timelines[0]; top != t {
		reason := archive.Alone
		// The newer timeline may have writes that this store lacks, and its server may still run.
		if top.Head() != nil && !standingOf(top, ix).Proven() {
			reason = archive.Rival
			u.reportRival(store, top)
		}
		if err := u.claim(ctx, store.ID, t.ID, top.Rank+1, reason); err != nil {
			return err
		}
	}
	return u.reviewBuried(ctx, store, t, ix)
}

// noteSettings tells other servers how this one keeps its timeline, unless the timeline says so already.
func (s *Shipper) noteSettings(ctx context.Context, store *archive.StoreBackup, t *archive.Timeline) error {
	o := store.NewNote(t, archive.Writer)
	o.To, o.Settings = drivers.End{}, s.settings()
	if noted, ok := t.Settings(); ok && noted == o.Settings {
		return nil
	}
	return s.note(ctx, t, o)
}

// settings returns this server's settings, as exact as a note has them.
func (s *Shipper) settings() archive.Settings {
	return archive.Settings{
		Interval: (s.opts.Interval + s.source.Delay).Truncate(time.Millisecond),
		KeepFor:  s.opts.KeepFor.Truncate(time.Millisecond),
		Keys:     archive.KeysOf(s.opts.Recipients),
	}
}

// identify gives the store an identity, and returns an index that has it.
//
// An older version may have scrubbed the identity, so a store whose backup the log continues is preferred. A restored snapshot has no
// identity either. It takes that of the store that the flags name, or of the store that it comes from.
func (u *uploader) identify(ctx context.Context, catalog *archive.Catalog, ix *mvcc.Index) (*mvcc.Index, error) {
	id := cmp.Or(uint64(cmp.Or(u.opts.NewStore, u.opts.Chosen, relativeIn(catalog, ix.Lineage()))), rand.Uint64()|1)
	for _, store := range catalog.Stores {
		t, _, err := u.findContinued(ctx, store, ix)
		if err != nil {
			return nil, err
		}
		if t != nil {
			id = uint64(store.ID)
		}
	}
	identity := &mvcc.Identity{Store: id, Restored: ix.Lineage().Point().Restored}
	if _, err := u.source.Store.Do(ctx, identity, 0); err != nil {
		return nil, err
	}
	return u.source.Store.Index(), nil
}

// findContinued returns the newest timeline that the log continues. If there is none, it returns the reason for a new timeline. The newest
// timeline with a usable span decides that reason. The store may be nil.
func (s *Shipper) findContinued(ctx context.Context, store *archive.StoreBackup, ix *mvcc.Index) (*archive.Timeline, archive.Reason, error) {
	reason := archive.First
	if store == nil {
		return nil, reason, nil
	}
	for _, t := range store.Timelines {
		if t.Head() == nil || t.Trunk != nil {
			continue
		}
		why := archive.Diverged
		switch err := s.logContinues(ctx, t.Head().End, ix); {
		case err == nil && t.IsForked():
			// A clone has written into the timeline too, so no server continues it.
		case err == nil:
			switch good, err := s.hasIntactBase(ctx, t.Head()); {
			case err != nil:
				return nil, "", err
			case good:
				return t, "", nil
			}
			continue // a bad base is like none
		case ix.Identity().Restored > t.Reached.Revision:
			why = archive.Restored
		case errors.Is(err, drivers.ErrScrubbed), errors.Is(err, drivers.ErrCorrupt):
			// The log cannot be compared. A gap says that the timeline is this store's own past, and lets it expire. So any sign of a clone
			// rules a gap out.
			if standingOf(t, ix).Own() && !t.Contested && !t.IsForked() {
				why = archive.Gap
			}
		case !errors.Is(err, drivers.ErrDiverged):
			return nil, "", err
		}
		if reason == archive.First {
			reason = why
		}
	}
	return nil, reason, nil
}

// standingOf returns how the writes of a timeline stand to the store, whatever an operator or another timeline says of them.
func standingOf(t *archive.Timeline, ix *mvcc.Index) standing.Standing {
	return standing.OfOne(standing.Reference{Revision: ix.Rev, Lineage: ix.Lineage()}, standing.Copy{Revision: t.Reached.Revision, Point: t.Lineage.Point()})
}

// logContinues returns nil if the log up to the index has this end, and can be read from there. The errors are those of Log.Follow.
func (s *Shipper) logContinues(ctx context.Context, end drivers.End, ix *mvcc.Index) error {
	switch {
	case end == ix.End:
		return nil
	case end.Position >= ix.End.Position:
		return drivers.ErrDiverged
	}
	err := s.source.Log.Follow(ctx, end, func(*drivers.Batch) error { return errStopReading })
	if errors.Is(err, errStopReading) {
		return nil
	}
	return err
}

// noticeGap is called after a failed step, when the place may be out of reach. It reports a gap at once if the store has overruled the
// limit, and the scrubber has passed the end of the backup since the last failure. Any other scrub proves no gap: on a shared log, another
// server may have uploaded more than this one knows.
func (u *uploader) noticeGap(ctx context.Context) {
	st := u.current()
	if st.unchained || st.kept.Position == 0 {
		return
	}
	switch err := u.logContinues(ctx, st.kept, u.source.Store.Index()); {
	case err == nil:
		u.readable = st.kept
	case errors.Is(err, drivers.ErrScrubbed) && u.readable == st.kept && st.overruled:
		u.report(archive.Gap)
	}
}

// report says why the log continues no span. It does so once, until the backup works again.
func (u *uploader) report(reason archive.Reason) {
	switch {
	case u.reported:
	case reason == archive.Gap:
		u.update(func(st *state) { st.gaps++ })
		u.logger.Warn("the continuous backup has a gap, because the store no longer has the changes that it lacks; a new base will follow")
	case reason == archive.Diverged:
		u.logger.Warn("the store has diverged from its continuous backup, as after a failover or a copy of its data; a new timeline begins")
	}
	u.reported = true
}

// prepareTimeline claims a timeline, and writes its notes. After a failure it uses the same timeline again.
func (u *uploader) prepareTimeline(ctx context.Context, id archive.StoreID, store *archive.StoreBackup, reason archive.Reason) error {
	u.update(func(st *state) { st.unchained = true })
	u.report(reason)
	store, err := u.claimTimeline(ctx, id, store, reason)
	if err != nil {
		return err
	}
	own := store.Timeline(u.begun)
	if err := u.noteSettings(ctx, store, own); err != nil {
		return err
	}
	return u.reviewBuried(ctx, store, own, u.source.Store.Index())
}

// begin starts the prepared timeline with a base.
func (u *uploader) begin(ctx context.Context, id archive.StoreID, reason archive.Reason) (*cursor, error) {
	// The log may be a mere prefix of a rival's log. The rival would then continue the new timeline too. One entry of its own prevents that.
	if reason == archive.Diverged {
		if _, err := u.source.Store.Do(ctx, &mvcc.Barrier{}, 0); err != nil {
			return nil, err
		}
	}
	// The scrubber's limit must not pass the index that is taken next. So pin an earlier one first.
	before := u.source.Store.Index().End
	u.update(func(st *state) { st.firstBase = pin{before.Position, time.Now()} })
	defer u.update(func(st *state) { st.firstBase = pin{} })
	m := u.now()
	m.cursor = cursor{store: id, timeline: u.begun, end: m.index.End, rev: m.index.Rev, data: fingerprintOf(m.index)}
	if err := u.putLineageNote(ctx, m); err != nil {
		return nil, err
	}
	if err := u.writeBase(ctx, m, false); err != nil {
		return nil, err
	}
	u.begun = archive.TimelineID{}
	u.noteShortened(m.index)
	u.update(func(st *state) {
		st.provenAt, st.hidden = m.at, m.hidden
		st.cursor, st.safeAt = new(m.cursor), m.at
		st.kept, st.unchained = m.end, false
		if st.oldest.IsZero() {
			st.oldest = m.wall
		}
	})
	u.logger.Info("the continuous backup has begun a timeline", "store", id.String(), "timeline", m.timeline.String(), "reason", reason, "revision", m.rev)
	return &m.cursor, nil
}

// claimTimeline sets u.begun. It returns the store's backup with that timeline.
func (u *uploader) claimTimeline(ctx context.Context, id archive.StoreID, store *archive.StoreBackup, reason archive.Reason) (*archive.StoreBackup, error) {
	if store == nil {
		store = &archive.StoreBackup{ID: id}
	}
	next := archive.TimelineID{Number: 1, Tag: rand.Uint32()}
	if len(store.Timelines) > 0 {
		if store.Timelines[0].ID == u.begun {
			return store, nil
		}
		next.Number += store.Timelines[0].Rank
	}
	if u.source.HighestClaim != nil { // a deleted timeline that is put back must not look like a rival
		next.Number = max(next.Number, u.source.HighestClaim()+1)
	}
	u.begun = next
	o := u.newClaim(id, next, next.Number, reason)
	if reason == archive.Restored {
		o.ToRev = u.source.Store.Index().Identity().Restored // clients may have written since, but readers need the restore's revision
	}
	store.Timelines = slices.Insert(store.Timelines, 0, &archive.Timeline{ID: next, Reason: reason, Began: o.Last(), Rank: next.Number})
	return store, u.put(ctx, o, archive.Encode(o, nil))
}

// claim makes a timeline the newest.
func (s *Shipper) claim(ctx context.Context, store archive.StoreID, timeline archive.TimelineID, number int64, reason archive.Reason) error {
	o := s.newClaim(store, timeline, number, reason)
	return s.put(ctx, o, archive.Encode(o, nil))
}

func (s *Shipper) newClaim(store archive.StoreID, timeline archive.TimelineID, number int64, reason archive.Reason) *archive.Object {
	o := &archive.Object{Store: store, Timeline: timeline, Kind: archive.KindClaim, Number: number, Reason: reason, Tag: rand.Uint32()}
	o.ToRev, o.Latest = s.source.Store.Index().Rev, max(s.wall().UnixMilli(), 1)
	return o
}

// A starting server uses List and Timelines to find out whether its store has gone back.

// List reads the catalog of the place.
func (s *Shipper) List(ctx context.Context) (*archive.Catalog, error) {
	return s.lister.List(ctx, s.opts.Place)
}

// Timelines returns the store's timelines in two parts. The first has the store's own timeline, and all newer ones. The older ones were
// there when a server last claimed the store's own. Timelines reads only the log.
func (s *Shipper) Timelines(ctx context.Context, catalog *archive.Catalog, ix *mvcc.Index) (newer, older []*archive.Timeline) {
	store := catalog.Store(cmp.Or(archive.StoreIDOf(ix), relativeIn(catalog, ix.Lineage())))
	if store == nil {
		return nil, nil
	}
	own := slices.IndexFunc(store.Timelines, func(t *archive.Timeline) bool {
		if t.Head() == nil {
			return false
		}
		switch err := s.logContinues(ctx, t.Head().End, ix); {
		case err == nil:
			return true
		case errors.Is(err, drivers.ErrDiverged):
			return false
		}
		// The log cannot be compared, as after a scrub. So the lineage and the revisions decide.
		return standingOf(t, ix).Own() && t.Reached.Revision <= ix.Rev
	})
	if own < 0 {
		return store.Timelines, nil
	}
	return store.Timelines[:own+1], store.Timelines[own+1:]
}
