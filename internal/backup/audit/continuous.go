package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
	} else if !v.Began.After(c.checked) { // AU2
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

func (c *continuous) checkFully(ctx context.Context, attempt int) (e condition.Evidence, err error) {
	if _, err := c.Store.Linearizable(ctx); err != nil {
		return e, errNoRead
	}
	lag, measured := c.shipper.Lag() // before the listing, which must confirm these uploads
	v, err := c.shipper.ListNow(ctx)
	if c.noteOutage(err) != nil {
		return e, err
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
	if keys := needed[0].Keys; slices.ContainsFunc(needed, c.damaged) || keys != 0 && keys != archive.KeysOf(c.opts.Recipients) {
		return listAgain(c.await(ctx, errNoBase, c.shipper.Rebase))
	}
	if err := c.shipper.Review(ctx, v); err != nil {
		return e, err
	}
	store := v.Catalog.Store(c.id())
	err = checkNewest(ctx, v.Catalog, store)
	newer, _ := errors.AsType[*source.NewerSnapshotError](err)
	switch overtaken := source.NewestWhole(store) != v.Own; {
	case newer != nil && standing.OfOne(standing.Reference{Lineage: c.Store.Index().Lineage()}, newer.Snapshot.Copy()).Proven():
		return listAgain(c.catchUp(ctx, nil, c.shipper.Flush))
	case attempt == 0 && (overtaken || store.Retired() || errors.As(err, new(*archive.NotWholeError))):
		return listAgain(c.catchUp(ctx, nil, c.shipper.Resume))
	case overtaken:
		return refuser{c.place, c.Remedies}.refusal(archive.ErrContested, store.ID), nil
	case err != nil:
		return refuser{c.place, c.Remedies}.refusal(err, store.ID), nil
	}
	return kept(lag, c.oldest(v.Own)), nil
}

// checkNewest returns the error with which a restore would refuse the newest moment of a store (AU1).
func checkNewest(ctx context.Context, catalog *archive.Catalog, store *archive.Store) error {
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
		c.marked = append(c.marked, t.MarkedFaults()...) // AU7
	}
	if effort == condition.Full && v.Own != nil {
		b := objectsInBucket
		if c.Dir != "" {
			b = objectsInDir
		}
		err = c.sample(ctx, files, b)
	}
	c.setConditions(slices.Concat(c.findLoss(ctx, timelines, v), c.findOthers(v.Catalog), c.findDifference(v.Own)))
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

// findLoss returns backup_lost, or brings the inventory up to date (AU4).
func (c *continuous) findLoss(ctx context.Context, timelines []*archive.Timeline, v *ship.Listing) []condition.Condition {
	had := &c.inventory
	var present []stretch // the newest first
	accepted := false
	for _, t := range timelines {
		for _, s := range slices.Backward(t.SpansWithout(c.damaged)) {
			open := s.End == t.End() && !t.Broken()
			for _, tip := range t.LooseEnds() { // after a fork, this server's uploads may be a branch
				if open && tip.ToRev > s.Last.Revision {
					s.Last = tip.Last()
				}
			}
			present = append(present, stretch{t.ID.String(), t.Rank, momentAt(s.First), momentAt(s.Last), open})
		}
		accepted = accepted || slices.ContainsFunc(t.Notes, func(o *archive.Object) bool { return o.Reason == archive.Lost && LossID(o.Tag) == had.Loss })
		switch {
		case t.Noted(archive.Accepted) && t != v.Own: // an operator has given it up, and may delete it
			isOfIt := func(s stretch) bool { return s.Timeline == t.ID.String() }
			present, had.Stretches = slices.DeleteFunc(present, isOfIt), slices.DeleteFunc(had.Stretches, isOfIt)
		case t != v.Own && len(t.Logs) > 0 && !t.IsForked():
			had.extend(t.ID, t.Logs[len(t.Logs)-1].Last())
		}
	}
	had.extend(v.Timeline, v.Uploaded)
	now := c.Now()
	for _, p := range present {
		now = time.UnixMilli(max(now.UnixMilli(), p.Last.UnixMs)) // the clock may have gone back since a removal
	}
	accepted = accepted && !slices.ContainsFunc(timelines, func(t *archive.Timeline) bool {
		return v.Catalog.Store(c.id()).AcceptDamage(ctx, t, c.damaged) != nil // the next look tries again
	})
	expiry := had.expiry(v.Catalog.Store(c.id()), c.opts.KeepFor, now)
	if lost := had.lostStretches(present, expiry); len(lost) > 0 && !accepted {
		return c.lost(fmt.Sprintf("moments between %s and %s", lost[len(lost)-1].First, lost[0].Last), c.id())
	}
	if len(c.marked) > 0 && !accepted {
		return c.lost("", c.id())
	}
	had.Loss = 0
	had.KeepFor = c.opts.KeepFor
	// A replaced timeline is forgotten at once, because the one that replaces it may be given up and deleted before the next look.
	forgotten := func(s stretch) bool { return v.Own != nil && s.Rank < v.Own.Rank && expiry.replaced(s) }
	had.Stretches = bothEnds(slices.DeleteFunc(present, forgotten))
	return nil
}

// findDifference returns backup_failing while keelson backup verify has marked this server's timeline as different (AU7).
// own may be nil.
func (c *continuous) findDifference(own *archive.Timeline) []condition.Condition {
	if own == nil || !own.FoundDifferent() {
		return nil
	}
	return failing("keelson backup verify has found that the keys in "+c.place+" differ from the server's",
		remedy.If("the server's data is right", c.Remedies.Elsewhere()...).
			OrIf("the backup's data is right", c.Remedies.Newest()...).Losing("what only the server has").
			OrIf("that command has compared the backup with another server", c.Remedies.Verify("--backup-store="+c.id().String(), "--local"))).Against
}

// extend notes that the chain of a timeline has reached a moment.
func (v *inventory) extend(timeline archive.TimelineID, to archive.Point) {
	for i, s := range v.Stretches {
		if v.Loss == 0 && s.Open && s.Timeline == timeline.String() && s.Last.Revision < to.Revision {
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
	others := slices.DeleteFunc(slices.Clone(catalog.Stores), func(s *archive.Store) bool { return s.ID == own || s.Retired() && !ownRetired })
	if len(others) == 0 && ownRetired {
		return broken(condition.SeveralStores, "this store's backup was retired, so a restore would skip it by default",
			remedy.Do(remedy.Tell("a client to write any key").Noting("The next upload makes the backup active again")))
	}
	if len(others) == 0 {
		return condition.Evidence{}
	}
	other := slices.MaxFunc(others, func(a, b *archive.Store) int { return cmp.Compare(a.Revision(), b.Revision()) })
	text := fmt.Sprintf("the destination also has the store %s up to %s, so a restore would not choose this store (%s)",
		other.ID, other.Timelines[0].Reached, own)
	return broken(condition.SeveralStores, text, r.OtherStore(own, other.ID))
}
