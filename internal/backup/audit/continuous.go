package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// continuous is the kind of a continuous backup.
type continuous struct {
	*Auditor
	shipper *ship.Shipper
	opts    ship.Options
}

// Continuous returns the Auditor of a continuous backup.
func Continuous(o Options, shipper *ship.Shipper) *Auditor {
	a := newAuditor(o, mvcc.ContinuousBackup, shipper.Options().Place.String())
	a.noun = "continuous backup"
	a.kind = &continuous{a, shipper, shipper.Options()}
	return a
}

const (
	errNoChain = pending("the continuous backup is still being written")
	errNoBase  = pending("the continuous backup needs a new base, which is not complete yet")
)

func (c *continuous) id() archive.StoreID { return archive.StoreIDOf(c.Store.Index()) }

func (c *continuous) lag() (time.Duration, bool) { return c.shipper.Lag() }

func (c *continuous) testTakeover(ctx context.Context, known inventory) error {
	v, err := c.shipper.ListNow(ctx)
	if err != nil {
		return err
	}
	if c.Conditions.Holds(condition.BackupNotShared) {
		_ = c.shipper.StandBy(ctx) // after an error the condition stays
	}
	store := v.Catalog.Store(c.id())
	if store == nil {
		return errNotShared
	}
	i := slices.IndexFunc(store.Timelines, func(t *archive.Timeline) bool {
		return t.Trunk == nil && (len(known.Stretches) == 0 || t.ID.String() == known.Stretches[0].Timeline)
	})
	switch {
	case i < 0:
		return errNotShared
	case c.Keyless && store.Timelines[i].Encrypted():
		return errNoKey
	}
	return c.shipper.Probe(ctx, store.Timelines[i].ID)
}

func (c *continuous) next(ctx context.Context) check {
	select {
	case <-ctx.Done():
		return nil
	case v := <-c.shipper.Listings():
		return func(ctx context.Context) (condition.Evidence, error) { return c.checkListing(ctx, v) }
	}
}

// Finish records a continuous backup that has no inventory yet, after the Shipper's last upload. A host's new store runs only for
// that upload, and its next load should not have to write.
func (a *Auditor) Finish(ctx context.Context) {
	if c, ok := a.kind.(*continuous); ok && a.InCharge() && c.shipper.Failure() == nil && a.Store.Index().Inventory(a.of) == "" {
		a.run(ctx, func(ctx context.Context) (condition.Evidence, error) { return c.checkListing(ctx, nil) })
	}
}

// checkListing judges a listing of the keeper by its names and sizes. For nil it lists the destination.
func (c *continuous) checkListing(ctx context.Context, v *ship.Listing) (e condition.Evidence, err error) {
	if v == nil {
		v, err = c.shipper.ListNow(ctx)
	} else if !v.Began.After(c.checked) {
		// The inventory may have objects that were uploaded after this listing, and they would look lost.
		err = errOutdated
	}
	if err == nil {
		err = c.compareInventory(ctx, v, condition.Light)
	}
	switch {
	case err != nil:
		return e, err
	case v.Own == nil:
		return e, errNoChain
	case slices.ContainsFunc(v.Own.Head().Needed(), c.damaged):
		return e, errors.New("an object that a restore needs is damaged")
	}
	return kept(0, c.oldest(v.Own)), nil
}

// checkFully implements kind. Each fault that the Shipper can repair ends the attempt with a request for that repair.
func (c *continuous) checkFully(ctx context.Context, attempt int) (e condition.Evidence, err error) {
	if _, err := c.Store.Linearizable(ctx); err != nil {
		return e, errNoRead
	}
	lag, measured := c.shipper.Lag() // before the listing, which must confirm these uploads
	v, err := c.shipper.ListNow(ctx)
	if err != nil {
		return e, c.noteOutage(err)
	}
	if err := c.compareInventory(ctx, v, condition.Full); err != nil {
		return e, err
	}
	if v.Own != nil {
		if err := c.noteOutage(c.shipper.Probe(ctx, v.Own.ID)); err != nil {
			return e, err
		}
	}
	if failure := c.shipper.Failure(); v.Own == nil || !measured || failure != nil {
		return listAgain(c.catchUp(ctx, failure, c.shipper.Flush))
	}
	needed := v.Own.Head().Needed()
	needsFormerKey := needed[0].Keys != 0 && needed[0].Keys != archive.KeysOf(c.opts.Recipients)
	if needsFormerKey || slices.ContainsFunc(needed, c.damaged) {
		return listAgain(c.await(ctx, errNoBase, c.shipper.Rebase))
	}
	if err := c.shipper.Review(ctx, v); err != nil {
		return e, err
	}
	store := v.Catalog.Store(c.id())
	err = checkNewest(ctx, v.Catalog, store)
	newer, _ := errors.AsType[*source.NewerSnapshotError](err)
	// This store has made a snapshot since its last upload. The next upload ends the refusal.
	behindOwnSnapshot := newer != nil && standing.OfOne(standing.Reference{Lineage: c.Store.Index().Lineage()}, backup.CopyOf(newer.Snapshot)).Proven()
	overtaken := source.NewestWhole(store) != v.Own
	// An uploader that looks for its chain again may claim the timeline anew, or begin another.
	resumeMayHelp := overtaken || store.Retired() || errors.As(err, new(*archive.NotWholeError))
	switch {
	case behindOwnSnapshot:
		return listAgain(c.catchUp(ctx, nil, c.shipper.Flush))
	case resumeMayHelp && attempt == 0:
		return listAgain(c.catchUp(ctx, nil, c.shipper.Resume))
	case overtaken:
		return refuser{c.place, c.Remedies}.refusal(archive.ErrContested, store.ID), nil
	case err != nil:
		return refuser{c.place, c.Remedies}.refusal(err, store.ID), nil
	}
	return kept(lag, c.oldest(v.Own)), nil
}

// checkNewest returns the error with which a restore would refuse the newest moment of a store. It calls the code of a restore, so that
// the promise cannot differ from what a restore does.
func checkNewest(ctx context.Context, catalog *archive.Catalog, store *archive.StoreBackup) error {
	s, err := source.FromListing(catalog, source.Options{Store: store.ID.String(), Identities: source.Keys(nil)})
	if err != nil {
		return err
	}
	return s.CheckMoment(ctx, source.Moment{})
}

func (c *continuous) damaged(o *archive.Object) bool {
	return len(c.inventory.Damaged) > 0 && c.inventory.damaged(o.Name())
}

// oldest returns the start of the unbroken chain that the present keys open. The objects that its end needs must be intact.
func (c *continuous) oldest(own *archive.Timeline) time.Time {
	spans := own.SpansWithout(c.damaged)
	span := spans[len(spans)-1]
	oldest, keys := span.First.Time, archive.KeysOf(c.opts.Recipients)
	for i, base := range span.Bases[:len(span.Bases)-1] {
		if k := base.Parts[0].Keys; k != 0 && k != keys { // nothing shows that the former key still exists
			oldest = span.Bases[i+1].Last().Time
		}
	}
	return oldest
}

// compareInventory compares a listing with the inventory, and sets the lasting conditions. It may replace v by a later listing.
func (c *continuous) compareInventory(ctx context.Context, v *ship.Listing, effort condition.Effort) (err error) {
	relist := func() error {
		later, err := c.shipper.ListNow(ctx)
		if err == nil {
			*v = *later
		}
		return err
	}
	if _, err := c.load(ctx, relist); err != nil {
		return err
	}
	var timelines []*archive.Timeline
	if store := v.Catalog.Store(c.id()); store != nil {
		timelines = slices.DeleteFunc(slices.Clone(store.Timelines), func(t *archive.Timeline) bool { return t.Trunk != nil })
	}
	files := c.filesOf(timelines, v.Own)
	c.compareSizes(files)
	c.marked = nil
	for _, t := range timelines {
		c.marked = append(c.marked, t.MarkedFaults()...)
	}
	if effort == condition.Full && v.Own != nil {
		b := objectsInBucket
		if c.Dir != "" {
			b = objectsInDir
		}
		err = c.sample(ctx, files, b)
	}
	loss := c.updateInventory(ctx, timelines, v)
	c.setConditions(slices.Concat(loss, c.findOthers(v.Catalog), c.findDifference(v.Own)))
	c.save(ctx)
	return err
}

func (c *continuous) filesOf(timelines []*archive.Timeline, own *archive.Timeline) (files []file) {
	needed := map[*archive.Object]bool{}
	if own != nil {
		for _, o := range own.Head().Needed() {
			needed[o] = true
		}
	}
	for _, t := range timelines {
		for _, o := range t.Used() {
			check := func(ctx context.Context, wholeBytes int64) error { return c.shipper.Check(ctx, o, wholeBytes) }
			files = append(files, file{id: idOf(o.Name()), size: o.Size, marked: t.Marked(o), needed: needed[o], check: check})
		}
	}
	return files
}

// updateInventory replaces the inventory by what the listing has. If moments are lost, it leaves the inventory and returns backup_lost.
// It stores the notes for damage that an operator has accepted.
func (c *continuous) updateInventory(ctx context.Context, timelines []*archive.Timeline, v *ship.Listing) []condition.Condition {
	had, store := &c.inventory, v.Catalog.Store(c.id())
	var present []stretch // the newest first
	for _, t := range timelines {
		isOwn := t == v.Own
		if !isOwn && t.Noted(archive.Accepted) {
			// An operator has given the timeline up, and may delete it.
			had.Stretches = slices.DeleteFunc(had.Stretches, func(s stretch) bool { return s.Timeline == t.ID.String() })
			continue
		}
		present = append(present, c.stretchesOf(t)...)
		if !isOwn && len(t.Logs) > 0 && !t.IsForked() {
			// The inventory is not written while a chain grows. But the last log object proves how far the chain once reached.
			had.extend(t.ID, t.Logs[len(t.Logs)-1].Last())
		}
	}
	had.extend(v.Timeline, v.Uploaded)

	accepted := hasAcceptedLoss(timelines, had.Loss)
	if accepted {
		err := c.putAcceptedDamage(ctx, store, timelines)
		accepted = err == nil // otherwise the loss stays, and the next check tries again
	}

	// If the clock has gone back since a removal, the removed moments would look too young. The newest object shows that it was later.
	now := c.Now()
	for _, p := range present {
		now = time.UnixMilli(max(now.UnixMilli(), p.Last.UnixMs))
	}
	expiry := had.expiry(store, c.opts.KeepFor, now)
	switch lost := had.lostStretches(present, expiry); {
	case accepted:
	case len(lost) > 0:
		return c.lost(fmt.Sprintf("moments between %s and %s", lost[len(lost)-1].First, lost[0].Last), c.id())
	case len(c.marked) > 0:
		return c.lost("", c.id())
	}
	had.Loss = 0
	had.KeepFor = c.opts.KeepFor
	// A replaced timeline is forgotten at once, because the one that replaces it may be given up and deleted before the next check.
	forgotten := func(s stretch) bool { return v.Own != nil && s.Rank < v.Own.Rank && expiry.replaced(s) }
	had.Stretches = bothEnds(slices.DeleteFunc(present, forgotten))
	return nil
}

// stretchesOf returns the spans that a timeline has without its damaged objects, the newest first.
func (c *continuous) stretchesOf(t *archive.Timeline) (stretches []stretch) {
	for _, s := range slices.Backward(t.SpansWithout(c.damaged)) {
		open := s.End == t.End() && !t.Broken()
		for _, tip := range t.LooseEnds() { // after a fork, this server's uploads may be a branch
			if open && tip.ToRev > s.Last.Revision {
				s.Last = tip.Last()
			}
		}
		stretches = append(stretches, stretch{t.ID.String(), t.Rank, momentAt(s.First), momentAt(s.Last), open})
	}
	return stretches
}

// hasAcceptedLoss reports whether keelson backup accept has left its note for a loss.
func hasAcceptedLoss(timelines []*archive.Timeline, loss LossID) bool {
	for _, t := range timelines {
		if slices.ContainsFunc(t.NotesWith(archive.Lost), func(o *archive.Object) bool { return LossID(o.Tag) == loss }) {
			return true
		}
	}
	return false
}

// putAcceptedDamage stores a note for each damaged object and each break. Without them, keelson backup verify would go on failing.
func (c *continuous) putAcceptedDamage(ctx context.Context, store *archive.StoreBackup, timelines []*archive.Timeline) error {
	for _, t := range timelines {
		if err := store.AcceptDamage(ctx, t, c.damaged); err != nil {
			return err
		}
	}
	return nil
}

// findDifference returns backup_failing while keelson backup verify has marked this server's timeline as different. own may be nil.
func (c *continuous) findDifference(own *archive.Timeline) []condition.Condition {
	if own == nil || !own.FoundDifferent() {
		return nil
	}
	return failing("keelson backup verify has found that the keys in "+c.place+" differ from the server's", nil).Against
}

// extend notes that the chain of a timeline has reached a moment.
func (v *inventory) extend(timeline archive.TimelineID, to archive.Point) {
	for i, s := range v.Stretches {
		mayGrow := v.Loss == 0 && s.Open && s.Timeline == timeline.String()
		if mayGrow && s.Last.Revision < to.Revision {
			v.Stretches[i].Last = momentAt(to)
		}
	}
}

// findOthers returns several_stores unless a restore with this server's flags would choose this store.
func (c *continuous) findOthers(catalog *archive.Catalog) []condition.Condition {
	own, chosen := c.id(), c.opts.Chosen
	switch {
	case own == 0 || chosen == own:
		return nil
	case chosen != 0:
		return broken(condition.SeveralStores, fmt.Sprintf("the settings name the store %s, so a start without data would not restore this store", chosen),
			c.Remedies.Chosen(own)).Against
	}
	return otherStores(catalog, own, c.Remedies).Against
}

func otherStores(catalog *archive.Catalog, own archive.StoreID, r Remedies) condition.Evidence {
	ownRetired := catalog.Store(own) != nil && catalog.Store(own).Retired()
	others := slices.DeleteFunc(slices.Clone(catalog.Stores), func(s *archive.StoreBackup) bool {
		skippedByRestore := s.Retired() && !ownRetired
		return s.ID == own || skippedByRestore
	})
	if len(others) == 0 && ownRetired {
		return broken(condition.SeveralStores, "this store's backup was retired, so a restore would skip it by default",
			remedy.Do(remedy.Tell("a client to write any key").Noting("The next upload makes the backup active again")))
	}
	if len(others) == 0 {
		return condition.Evidence{}
	}
	other := slices.MaxFunc(others, func(a, b *archive.StoreBackup) int { return cmp.Compare(a.Revision(), b.Revision()) })
	text := fmt.Sprintf("the destination also has the store %s up to %s, so a restore would not choose this store (%s)",
		other.ID, other.Timelines[0].Reached, own)
	return broken(condition.SeveralStores, text, r.OtherStore(own, other.ID))
}
