package audit

import (
	"context"
	"errors"
	"io/fs"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// Spare describes a server that has no store yet, but may come to be in charge of the backup.
type Spare struct {
	Settings
	Place backup.Target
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
		return broken(condition.BackupUnencrypted, "the backup is encrypted, and would stop if this server took over, because it has no --backup-recipient", ship.EncryptionPlan())
	case err != nil:
		return failing("the backup would stop if this server took over: "+Cause(err), Repair(s.Place.String(), err))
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
