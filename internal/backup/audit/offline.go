package audit

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
)

// Spare describes a server that has no store yet, but may come to be in charge of the backup.
type Spare struct {
	Settings
	Place destination.Target
	// Continuous is set if the server would make a continuous backup, and not only snapshots.
	Continuous bool
}

// spareTime is how long a destination may take before it counts as failing.
const spareTime = 15 * time.Second

// Prove is a condition.Proof. It returns NotSetUp for a destination without a backup: only the members know whether there should be one.
func (s Spare) Prove(ctx context.Context, effort condition.Effort) condition.Evidence {
	costsRequests := s.Dir == ""
	if e := s.checkSettings(); e.State == condition.Broken || costsRequests && effort == condition.Light {
		return e
	}
	bounded, cancel := context.WithTimeout(ctx, spareTime)
	defer cancel()
	switch err := s.testTakeover(bounded, effort); {
	case ctx.Err() != nil:
		return notKnown(pending(s.Place.String() + " has not responded in time"))
	case errors.Is(err, errNotShared):
		return condition.Evidence{State: condition.NotSetUp}
	case errors.Is(err, errNoKey):
		return broken(condition.BackupUnencrypted, "the backup is encrypted, and would stop if this server took over, because it has no key to encrypt for", ship.EncryptionPlan())
	case err != nil:
		return unusable(s.Place.String(), "the backup would stop if this server took over", err)
	}
	return condition.KeptUnless()
}

func (s Spare) testTakeover(ctx context.Context, effort condition.Effort) error {
	if err := s.mayWrite(); err != nil {
		return err
	}
	if !s.Continuous {
		switch all, err := source.Snapshots(ctx, s.Place); {
		case errors.Is(err, fs.ErrNotExist), err == nil && len(all) == 0:
			return errNotShared
		case err != nil, effort == condition.Light:
			return err
		default:
			return probeSnapshots(ctx, s.Place, all[len(all)-1].Cluster)
		}
	}
	catalog, err := archive.List(ctx, s.Place)
	switch {
	case err != nil:
		return err
	case len(catalog.Stores) == 0:
		return errNotShared
	case len(catalog.Stores) > 1: // the spare does not know which is its cluster's
		return nil
	}
	store := catalog.Stores[0]
	switch {
	case s.Keyless && store.Timelines[0].Encrypted():
		return errNoKey
	case effort == condition.Light:
		return nil
	}
	return ship.Probe(ctx, s.Place, store.ID, store.Timelines[0].ID)
}

// Unloaded describes a store that does not run.
type Unloaded struct {
	Place destination.Target
	// Store is the ID in its continuous backup, or 0 if it has only snapshots. The only store of a place counts under any ID.
	Store archive.StoreID
	// Reached is a revision that the continuous backup has had, or 0 if none is known.
	Reached  int64
	Remedies Remedies
	// Now is the time by the wall clock.
	Now time.Time
}

// Evidence says whether a plain restore would find the store, from one listing of each kind of backup and two reads. It writes nothing.
// Reach.Lag is the age of the newest moment. Only the caller can know that the store has not changed since.
// If a directory hangs, Evidence may return after ctx has ended.
func (u Unloaded) Evidence(ctx context.Context) condition.Evidence {
	e, err := u.check(ctx)
	switch {
	case ctx.Err() != nil:
		return notKnown(pending(u.Place.String() + " has not responded in time"))
	case err != nil:
		return refuser{u.Place.String(), u.Remedies}.refusal(err, u.Store)
	case e.Reach != nil && e.Reach.Lag < 0:
		return notKnown("the backup is dated in the future, so its age is unknown")
	}
	return e
}

func (u Unloaded) check(ctx context.Context) (e condition.Evidence, _ error) {
	nothing := failing(u.Place.String()+" has no intact backup of the store", nil)
	catalog, err := archive.List(ctx, u.Place)
	if err != nil {
		return e, err
	}
	if len(catalog.Stores) > 0 {
		store, err := catalog.Choose("")
		if err != nil {
			return otherStores(catalog, cmp.Or(u.Store, catalog.Stores[0].ID), u.Remedies), nil
		}
		if err := checkNewest(ctx, catalog, store); err != nil {
			return refuser{u.Place.String(), u.Remedies}.refusal(err, store.ID), nil
		}
		head := source.NewestWhole(store).Head()
		needed := head.Needed()
		if head.Last.Revision < u.Reached || slices.ContainsFunc(needed, func(o *archive.Object) bool { return o.Size == 0 }) {
			return nothing, nil
		}
		for _, o := range slices.Compact([]*archive.Object{needed[0], needed[len(needed)-1]}) {
			if err := archive.Check(ctx, u.Place, o, objectsInBucket.wholeBytes); err != nil {
				return e, err
			}
		}
		if u.Store != 0 && u.Reached == 0 {
			return condition.Evidence{State: condition.NotShown, Text: "the store is not loaded"}, nil
		}
		return kept(u.Now.Sub(head.Last.Time), head.First.Time), nil
	}
	if u.Store != 0 {
		return nothing, nil
	}
	all, err := source.Snapshots(ctx, u.Place)
	if len(all) == 0 {
		return nothing, err
	}
	chosen, _, err := source.ChooseSnapshot(ctx, u.Place, all)
	if err == nil {
		err = checkSnapshot(ctx, u.Place, chosen, 0)
	}
	if err != nil {
		return e, err
	}
	oldest := slices.IndexFunc(all, func(b destination.Snapshot) bool { return b.Cluster == chosen.Cluster && b.Mark == chosen.Mark })
	return kept(u.Now.Sub(chosen.Time), all[oldest].Time), nil
}
