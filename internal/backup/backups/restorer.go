package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has the backup's side of the gate in package start, which decides when to restore. After a restore the destination is
// listed again. If it has changed, the store runs somewhere, and the new data are discarded.

// restoreLogInterval is the time between two lines about the progress.
const restoreLogInterval = 5 * time.Second

// postponed marks the failure of a restore whose cause lies outside the server.
type postponed struct{ error }

func (e postponed) Unwrap() error { return e.error }

// IsPostponed reports whether Restorer.Restore has failed because of the destination. The server then waits, and tries again.
func IsPostponed(err error) bool {
	return errors.As(err, new(*archive.BadObjectError)) || errors.As(err, new(postponed)) || errors.Is(err, restore.ErrSource)
}

// A Restorer looks into the backup's destination during one start, and restores it with --restore-if-empty. It holds the secret keys
// and a listing, so the caller should drop it after the start.
type Restorer struct {
	// into is where the data go. It has the server's flags.
	into     restore.Target
	remedies *restore.Remedies
	place    destination.Destination

	backups    destination.Target // nil until the first listing
	identities []age.Identity
	logger     *slog.Logger

	catalog *archive.Catalog // the last listing
	watch   restore.Watch
}

// NewRestorer returns nil if the server has no destination to look into. It refuses flags that would fail on the day of a loss, even
// if the server has data now. It does not access the destination.
//
// The Restorer keeps into.Flags, because the store's name and the cluster's token may be chosen later.
func NewRestorer(into restore.Target, remedies *restore.Remedies) (*Restorer, error) {
	o := into.Flags
	switch {
	case o.RestoreIfEmpty && o.InMemory():
		return nil, errors.New("--restore-if-empty is not possible with a store in memory: use a data directory or Postgres")
	case o.RestoreIfEmpty && o.Discovers():
		return nil, errors.New("--restore-if-empty is not possible with discovery: name the members in --initial-cluster")
	case o.InMemory() || !o.BackupDestination().IsSet():
		return nil, nil
	}
	r := &Restorer{
		into: into, remedies: remedies, place: o.BackupDestination(), logger: into.Logger,
		watch: restore.Watch{Interval: o.BackupContinuous, Machine: o.Machine},
	}
	if !o.RestoreIfEmpty {
		return r, nil
	}
	_, err := r.place.Open()
	if err != nil {
		return nil, err
	}
	if _, err := archive.ParseStoreID(o.BackupStore); err != nil && o.BackupStore != "" {
		return nil, fmt.Errorf("--backup-store: %w", err)
	}
	if r.identities, err = agekeys.Identities(o.BackupIdentityFile); err != nil {
		return nil, err
	}
	return r, agekeys.CheckPair(r.identities, o.BackupRecipients)
}

// Look carries out the step start.ListBackup. It reports whether the destination has a backup, whether that backup's store may still
// run, and which other members the store had. Those may have newer data than the backup.
func (r *Restorer) Look(ctx context.Context) *start.Backup {
	store, err := r.listBackup(ctx)
	b := &start.Backup{Found: store != nil, Unusable: err}
	o := r.into.Flags
	if store == nil || err != nil {
		return b
	}
	if o.RestoreIfEmpty {
		b.InUse = r.watch.Check(ctx, store)
	} else {
		r.watch.Mark, _ = store.ReadMark(ctx) // the backup holds the server anyway
	}
	members := r.watch.Mark.Members
	for _, m := range members {
		if hasRun := m.Name != ""; hasRun && m.Name != o.Name && len(members) > 1 {
			b.Fellows = append(b.Fellows, human.Escape(m.Name))
		}
	}
	return b
}

// listBackup lists the destination. It returns nil and no error only if that holds no backup of any kind. The server begins an empty
// store then, so every doubt is an error.
func (r *Restorer) listBackup(ctx context.Context) (_ *archive.StoreBackup, err error) {
	if r.backups == nil {
		if r.backups, err = r.place.Open(); err != nil {
			return nil, unreadableError{err}
		}
		rememberMount(r.backups, r.into.Flags)
	}
	catalog, err := archive.List(ctx, r.backups)
	if err != nil {
		return nil, unreadableError{err}
	}
	r.catalog = catalog
	store, err := catalog.Choose(r.into.Flags.BackupStore)
	switch {
	case !errors.Is(err, archive.ErrNoBackup):
		return store, err
	case r.into.Flags.BackupStore != "":
		return nil, fmt.Errorf("%w. Check --backup-store and the destination", err)
	case len(catalog.Strays) > 0:
		return nil, fmt.Errorf("%s holds objects that may be the rest of a backup, such as %q. %s", r.backups, catalog.Strays[0], source.StartEmpty)
	}
	scheduled, err := listSnapshots(ctx, r.place, r.backups)
	switch {
	case err != nil:
		return nil, unreadableError{err}
	case len(scheduled) > 0:
		return nil, &onlySnapshotsError{r.backups.String(), newestSnapshot(scheduled)}
	}
	return nil, nil
}

// newestSnapshot returns the last snapshot by time, unless its cluster has an unmarked one with a higher revision. The clock was
// behind when that one was made.
func newestSnapshot(all []destination.Snapshot) destination.Snapshot {
	destination.SortSnapshots(all)
	newest := all[len(all)-1]
	for _, b := range all {
		if b.Cluster == newest.Cluster && b.Mark == "" && b.Revision > newest.Revision {
			newest = b
		}
	}
	return newest
}

// unreadableError means that a place may hold a backup.
type unreadableError struct{ error }

func (e unreadableError) Error() string {
	return "the destination cannot be read (" + e.error.Error() + "), and may hold a backup"
}

func (e unreadableError) Unwrap() error { return e.error }

// onlySnapshotsError means that a place has snapshots, but no continuous backup.
type onlySnapshotsError struct {
	place  string
	newest destination.Snapshot
}

func (e *onlySnapshotsError) Error() string {
	return "the destination holds only scheduled snapshots; the newest is " + e.place + e.newest.Name()
}

// Restore restores the backup that Look has found. It tells report of its progress.
func (r *Restorer) Restore(ctx context.Context, report func(string)) error {
	from, err := source.FromListing(r.catalog, source.Options{Store: r.into.Flags.BackupStore, Identities: source.Keys(r.identities)})
	if err != nil {
		return err
	}
	reached, err := source.ReachedIn(ctx, r.catalog)
	if err != nil && !errors.Is(err, destination.ErrForbidden) { // the restore warns of that
		return postponed{err}
	}
	ctx = restore.Patiently(ctx, r.logger)
	began := time.Now()
	logged := began
	request := restore.Request{
		From: from, Seen: reached, Admit: refuseMoved,
		Opened: func(s *source.State) {
			r.logger.Warn("restoring the backup", "store", s.Store.String(), "timeline", s.Timeline, "moment", s.At.String())
			report("restoring the backup")
			for _, note := range s.Notes {
				r.logger.Warn(note)
			}
		},
		Progress: func(step string, done, total int64) {
			if time.Since(logged) >= restoreLogInterval {
				logged = time.Now()
				r.logger.Info(step, "keys", done, "of", total)
				report(fmt.Sprintf("%s: %d of %d keys", step, done, total))
			}
		},
		// A backup that has changed during the restore belongs to a store that still runs. Serving the copy would be a split brain.
		Confirm: func() error {
			now, err := r.listBackup(ctx)
			if now == nil || err != nil {
				return postponed{cmp.Or(err, archive.ErrNoBackup)}
			}
			if err := r.watch.CheckStill(ctx, now); err != nil {
				return postponed{err}
			}
			return nil
		},
	}
	restored, err := r.into.Restore(ctx, request)
	if err != nil && ctx.Err() != nil {
		r.logger.Warn("the restore was stopped, and begins again at the next start. If a startup probe stopped it, give that probe more time",
			"took", time.Since(began).String())
	}
	if err == nil {
		age := r.into.Flags.Machine.Now().Sub(restored.At.Time).Round(time.Second)
		r.logger.Warn("the backup is restored; later writes are lost", "moment", restored.At.String(), "age", age.String(),
			"keys", restored.Keys, "leases", restored.Leases, "alarms_left_out", restored.Alarms, "revision", restored.Revision, "took", time.Since(began).String())
	}
	return err
}

// refuseMoved refuses a backup whose data another store may own. A restore drops both a fence and the record of a standby.
func refuseMoved(ix *mvcc.Index) error {
	switch {
	case ix.Fenced():
		return errors.New("the backup ends with the fence of a cutover, so another store may own this data now. " +
			"If another store does, keep this server stopped. Otherwise restore the backup with keelson restore")
	case ix.Standby().Active():
		return errors.New("the backup is of a standby before its cutover, so its source may still own the data. " +
			"To copy the source again, give the server another destination for its backup. " +
			"If the source is lost for good, remove --standby-of, and restore the backup with keelson restore")
	}
	return nil
}

// Explain takes a reason why the start waits. It returns the condition that the reason amounts to, or "", and the operator's choices.
func (r *Restorer) Explain(why error) (name condition.Name, _ remedy.Plan) {
	switch {
	case source.PassesOver(why), errors.As(why, new(*onlySnapshotsError)), errors.Is(why, start.ErrBackedUp):
		name = condition.NewerBackup
	case errors.Is(why, restore.ErrInUse):
		name = condition.BackupInUse
	case errors.Is(why, archive.ErrSeveralStores):
		name = condition.SeveralStores
	}
	return name, r.waysOn(why, name)
}

// waysOn returns the plan for a reason, whose condition has this name. It returns nil if the reason needs none, or has its own advice.
func (r *Restorer) waysOn(why error, name condition.Name) remedy.Plan {
	o, remedies := r.into.Flags, r.remedies
	const wantEmpty = "you want an empty store"
	beginEmpty := append(remedies.Elsewhere(), remedies.AllowEmpty()...)

	if newer, ok := errors.AsType[*source.NewerSnapshotError](why); ok {
		return remedy.Do(restore.SnapshotStep(o, newer.Snapshot)).
			OrIf("you do not need its writes", remedies.Accept("discard them", "--snapshot="+newer.Snapshot.Name())).
			Losing("the writes that only that snapshot has")
	}
	if buried, ok := errors.AsType[*archive.BuriedError](why); ok {
		t := buried.Buried[0]
		return remedy.If("you do not need the buried writes", remedies.Accept("discard them", r.acceptFlags(t)...)).Losing("the buried writes").
			OrIf("you need them", restore.TimelineStep(o, r.watch.Extent.Store, t.ID)).Losing("the writes that only the newest timeline has")
	}
	if only, ok := errors.AsType[*onlySnapshotsError](why); ok {
		return remedy.Do(restore.SnapshotStep(o, only.newest)).OrIf(wantEmpty, beginEmpty...)
	}
	var plan remedy.Plan
	switch {
	case errors.As(why, new(unreadableError)):
		return diagnose.Place(r.place.String(), why)
	case name != "" && !o.RestoreIfEmpty:
		return remedy.If("the earlier store is lost", remedies.Newest()...).OrIf(wantEmpty, beginEmpty...)
	case name == condition.BackupInUse:
		return remedy.If("this server is to have a store of its own", beginEmpty...).
			OrIf("it is to replace the whole store", remedy.StopOther("every server of the store that writes to "+r.place.String()))
	case name == condition.SeveralStores:
		for _, store := range r.catalog.Stores {
			plan = plan.OrIf(fmt.Sprintf("you want the store that reaches %s", store.Timelines[0].Reached), remedies.Change("backup-store", store.ID.String())...)
		}
	case name == condition.NewerBackup: // two histories contest the backup
		id := r.watch.Extent.Store
		for _, t := range r.catalog.Store(id).Timelines {
			if t.Head() != nil || t.Trunk != nil {
				plan = plan.OrIf(fmt.Sprintf("you want the timeline %s, which reaches %s", t.ID, t.Reached), restore.TimelineStep(o, id, t.ID)).
					Losing("the writes that only the other timelines have")
			}
		}
	}
	return plan
}

// acceptFlags returns the flags that give up a timeline of the last listing. The command needs the key to find a branch that has no note.
func (r *Restorer) acceptFlags(t *archive.Timeline) []string {
	flags := []string{"--backup-store=" + r.watch.Extent.Store.String(), "--timeline=" + t.ID.String()}
	if key := r.into.Flags.BackupIdentityFile; t.Trunk != nil && key != "" {
		flags = append(flags, "--backup-identity-file="+restore.Absolute(key))
	}
	return flags
}
