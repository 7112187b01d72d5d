package process

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has the backup's side of --restore-if-empty. Package start decides when to restore. After the restore the destination is
// listed again. If it has changed, the store runs somewhere, and the new data are discarded.
//
// A cause outside the server, such as the bucket or another member, makes it wait. Its own flags and disk make the start fail.

// restoreBackoff is the pause between two attempts. Each attempt lists the place, which costs money.
var restoreBackoff = wait.Backoff{First: 100 * time.Millisecond, Max: 10 * time.Second}

const (
	// badBackupPause follows an attempt that could not read an object. Such an attempt may have downloaded much.
	badBackupPause = time.Minute
	// afterGrowth multiplies the time for which the backup must stand still, once it was seen to grow.
	afterGrowth = 5
	// restoreLogInterval is the time between two lines about the progress.
	restoreLogInterval = 5 * time.Second
)

// postponed is the reason why an attempt has decided nothing.
type postponed struct{ error }

func (e postponed) Unwrap() error { return e.error }

// restoreIfEmpty is the state of --restore-if-empty during one start.
type restoreIfEmpty struct {
	place        backupPlace
	storeID      string // --backup-store
	identityFile string
	recipients   []string
	interval     time.Duration // --backup-continuous

	// into is where the data go. Its flags are only passed on to package restore.
	into restore.Target

	backups    destination.Storage // the open place
	identities []age.Identity
	logger     *slog.Logger
	reasons    reminder.Reminder

	catalog   *archive.Catalog // the last listing
	seen      restore.Extent   // of the last listing
	seenSince time.Time
	grown     bool // the extent has changed since the first listing
}

// check refuses what would fail on the day of a loss, even if the server has data now. It does not touch the place.
func (r *restoreIfEmpty) check() (err error) {
	if r.backups, err = r.place.Open(); err != nil {
		return err
	}
	if _, err := archive.ParseStoreID(r.storeID); err != nil && r.storeID != "" {
		return fmt.Errorf("--backup-store: %w", err)
	}
	if r.identities, err = agekeys.Identities(r.identityFile); err != nil {
		return err
	}
	return agekeys.CheckPair(r.identities, r.recipients)
}

// explain publishes why an attempt has decided nothing, and returns the pause before the next. Its error ends the start.
func (r *restoreIfEmpty) explain(err error, waited time.Duration, conditions *condition.Part, waiting *waitReporter) (time.Duration, error) {
	pause := restoreBackoff.PollPause(waited)
	var name condition.Name
	switch {
	case errors.Is(err, restore.ErrOvertaken), errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
		return 0, fmt.Errorf("--restore-if-empty: %w", serverAdvisor.Explain(err))
	case errors.Is(err, drivers.ErrNoSpace):
		return 0, fmt.Errorf("--restore-if-empty: %w", err)
	case errors.Is(err, restore.ErrBusy), errors.Is(err, datastore.ErrBusy), errors.Is(err, restore.ErrHasData), errors.Is(err, datastore.ErrExists):
		err = errors.New("another server is making the store")
	case errors.As(err, new(*archive.BadObjectError)):
		pause = badBackupPause
	case !errors.As(err, new(postponed)) && !errors.Is(err, restore.ErrSource):
		return 0, fmt.Errorf("--restore-if-empty: %w", err)
	case source.PassesOver(err) || errors.As(err, new(*onlySnapshotsError)):
		name = condition.NewerBackup
	case errors.Is(err, errInUse):
		name = condition.BackupInUse
	case errors.Is(err, archive.ErrSeveralStores):
		name = condition.SeveralStores
	}
	reason := serverAdvisor.Explain(err).Error()
	if name != "" { // a condition logs itself
		plan := r.planFor(err)
		reason = err.Error() + ". " + plan.String()
		conditions.Report(condition.Condition{Name: name, Text: "the server has no data, and waits: " + err.Error(), Plan: plan})
	} else if conditions.Report(); r.reasons.Due(err.Error()) {
		r.logger.Warn("the server has no data, and waits before it restores or starts empty", "reason", reason)
	}
	waiting.report("the server has no data: " + reason)
	return pause, nil
}

var serverAdvisor = source.Advisor{Reader: source.Server}

// planFor returns the plan for an error that is a condition.
func (r *restoreIfEmpty) planFor(err error) remedy.Plan {
	o := r.into.Flags
	remedies := restore.Remedies{Flags: o, Server: true}
	if newer, ok := errors.AsType[*source.NewerSnapshotError](err); ok {
		return remedy.Do(restore.SnapshotStep(o, newer.Snapshot)).
			OrIf("you do not need its writes", remedies.Accept("discard them", "--snapshot="+newer.Snapshot.Name())).
			Losing("the writes that only that snapshot has")
	}
	if buried, ok := errors.AsType[*archive.BuriedError](err); ok {
		t := buried.Buried[0]
		return remedy.If("you do not need the buried writes", remedies.Accept("discard them", r.acceptFlags(t)...)).Losing("the buried writes").
			OrIf("you need them", restore.TimelineStep(o, r.seen.Store, t.ID)).Losing("the writes that only the newest timeline has")
	}
	if only, ok := errors.AsType[*onlySnapshotsError](err); ok {
		return remedy.Do(restore.SnapshotStep(o, only.newest)).OrIf("you want an empty store", remedies.Elsewhere()...)
	}
	var plan remedy.Plan
	switch {
	case errors.Is(err, errInUse):
		return remedy.If("this server is to replace the other", remedy.StopOther("the server that writes to "+r.backups.String())).
			OrIf("it is to have a store of its own", remedies.Elsewhere()...)
	case errors.Is(err, archive.ErrSeveralStores):
		for _, s := range r.catalog.Stores {
			plan = plan.OrIf(fmt.Sprintf("you want the store that reaches %s", s.Timelines[0].Reached), remedies.Change("backup-store", s.ID.String())...)
		}
	default: // two histories contest the backup
		for _, t := range r.catalog.Store(r.seen.Store).Timelines {
			if t.Head() != nil || t.Trunk != nil {
				plan = plan.OrIf(fmt.Sprintf("you want the timeline %s, which reaches %s", t.ID, t.Reached), restore.TimelineStep(o, r.seen.Store, t.ID)).
					Losing("the writes that only the other timelines have")
			}
		}
	}
	return plan
}

// acceptFlags returns the flags that give up a timeline of the last listing. The command needs the key to find a branch that has no note.
func (r *restoreIfEmpty) acceptFlags(t *archive.Timeline) []string {
	flags := []string{"--backup-store=" + r.seen.Store.String(), "--timeline=" + t.ID.String()}
	if t.Trunk != nil && r.identityFile != "" {
		flags = append(flags, "--backup-identity-file="+restore.Absolute(r.identityFile))
	}
	return flags
}

// look carries out the listing of start.ListBackup.
func (r *restoreIfEmpty) look(ctx context.Context) *start.Backup {
	store, err := r.listBackup(ctx)
	b := &start.Backup{Place: r.backups.String(), Found: store != nil, Unusable: err}
	if store != nil && err == nil {
		b.Growing = r.checkQuiet(store)
	}
	return b
}

// listBackup lists the place. It returns nil and no error only if the place holds no backup of any kind.
func (r *restoreIfEmpty) listBackup(ctx context.Context) (*archive.Store, error) {
	catalog, err := archive.List(ctx, r.backups)
	if err != nil {
		return nil, fmt.Errorf("the destination cannot be read: %w", err)
	}
	r.catalog = catalog
	store, err := catalog.Choose(r.storeID)
	switch {
	case !errors.Is(err, archive.ErrNoBackup):
		return store, err
	case r.storeID != "":
		return nil, fmt.Errorf("%w. Check --backup-store and the destination", err)
	case len(catalog.Strays) > 0:
		return nil, fmt.Errorf("%s holds objects that may be the rest of a backup, such as %q. %s", r.backups, catalog.Strays[0], source.StartEmpty)
	}
	scheduled, err := r.place.listSnapshots(ctx, r.backups)
	switch {
	case err != nil:
		return nil, fmt.Errorf("the destination cannot be read: %w", err)
	case len(scheduled) > 0:
		backup.Sort(scheduled)
		newest := scheduled[len(scheduled)-1]
		for _, b := range scheduled {
			if b.Cluster == newest.Cluster && b.Mark == "" && b.Revision > newest.Revision { // its clock was behind
				newest = b
			}
		}
		return nil, &onlySnapshotsError{r.backups.String(), newest}
	}
	return nil, nil
}

// onlySnapshotsError means that a place has snapshots, but no continuous backup.
type onlySnapshotsError struct {
	place  string
	newest backup.Backup
}

func (e *onlySnapshotsError) Error() string {
	return "the destination holds only scheduled snapshots; the newest is " + e.place + e.newest.Name()
}

var (
	errWatching = errors.New("the store may still run elsewhere. The server restores the backup once it has checked that nothing writes to it")
	errInUse    = errors.New("the backup has just been written to, so its store may still run elsewhere")
)

// checkQuiet returns an error unless this server has seen the backup stand still for longer than its server's interval. The times in the
// backup play no part: either clock may be wrong.
func (r *restoreIfEmpty) checkQuiet(s *archive.Store) error {
	if e := restore.ExtentOf(s); e != r.seen {
		r.grown = r.seen != restore.Extent{}
		r.seen = e
		r.seenSince = time.Now()
	}
	quiet := restore.QuietTime(s, r.interval)
	if r.grown { // the writer ran a moment ago, and its clients may only be pausing
		quiet = min(afterGrowth*quiet, restore.MaxQuiet)
	}
	switch {
	case time.Since(r.seenSince) >= quiet:
		return nil
	case r.grown:
		return errInUse
	}
	return errWatching
}

func (r *restoreIfEmpty) restore(ctx context.Context, waiting *waitReporter) error {
	from, err := source.FromListing(r.catalog, source.Options{Store: r.storeID, Identities: source.Keys(r.identities)})
	if err != nil {
		return err
	}
	reached, err := source.ReachedIn(ctx, r.catalog)
	if err != nil && !errors.Is(err, backup.ErrForbidden) { // the restore warns of that
		return postponed{err}
	}
	ctx = restore.Patiently(ctx, r.logger)
	listed := r.seen
	began := time.Now()
	logged := began
	request := restore.Request{
		From: from, Seen: reached, Admit: refuseMoved,
		Opened: func(s *source.State) {
			r.logger.Warn("restoring the backup", "store", s.Store.String(), "timeline", s.Timeline, "moment", s.At.String())
			waiting.report("restoring the backup")
			for _, note := range s.Notes {
				r.logger.Warn(note)
			}
		},
		Progress: func(step string, done, total int64) {
			if time.Since(logged) >= restoreLogInterval {
				logged = time.Now()
				r.logger.Info(step, "keys", done, "of", total)
				waiting.report(fmt.Sprintf("%s: %d of %d keys", step, done, total))
			}
		},
		Confirm: func() error {
			switch now, err := r.listBackup(ctx); {
			case err != nil:
				return postponed{err}
			case now == nil || restore.ExtentOf(now) != listed:
				return postponed{errInUse}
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
