package process

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/credential/agekeys"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/internal/past/restore"
	"github.com/keelson-io/keelson/internal/past/source"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/server/peer"
)

// This file implements --restore-if-empty. A server without data repeats these steps until one of them decides:
//
//  1. If a store has appeared, start on it.
//  2. List the place. Then ask the other members, if there are any (see cluster.Vacancy).
//  3. If a running cluster expects this member, join it.
//  4. If the place was read, and holds no trace of a backup, start empty. Nothing else leads to an empty store.
//  5. If the backup has stopped growing, the place has nothing newer, and the other members agree, restore the newest moment.
//  6. List the place again. If it has changed, the store runs somewhere: discard the new data. Otherwise move them into place.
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

// restoreSettings has the flags of --restore-if-empty.
type restoreSettings struct {
	place        backupPlace
	storeID      string // --backup-store
	identityFile string
	recipients   []string
	interval     time.Duration // --backup-continuous

	// destination is where the data go. Its flags are only passed on to package restore.
	destination restore.Destination
	hasFiles    bool
	// newVacancy returns nil if the server cannot be a member of a larger cluster.
	newVacancy func(context.Context) (*cluster.Vacancy, error)
}

// restoreIfEmpty is the state of --restore-if-empty during one start.
type restoreIfEmpty struct {
	restoreSettings
	backups    source.Place // the open place
	identities []age.Identity
	logger     *slog.Logger
	conditions *condition.List
	waiting    *waitReporter

	// joinable is a result of run: a running cluster that the server must join, or nil.
	joinable *peer.ClusterView

	vacancy   *cluster.Vacancy // may be nil
	catalog   *archive.Catalog // the last listing
	seen      restore.Extent   // of the last listing
	seenSince time.Time
	grown     bool // the extent has changed since the first listing
}

// newRestoreIfEmpty refuses what would fail on the day of a loss, even if the server has data now. It does not touch the place.
func newRestoreIfEmpty(s restoreSettings, waiting *waitReporter, conditions *condition.List) (*restoreIfEmpty, error) {
	backups, err := openForRestore(s.place)
	if err != nil {
		return nil, err
	}
	if s.storeID != "" {
		if _, err := archive.ParseStoreID(s.storeID); err != nil {
			return nil, fmt.Errorf("--backup-store: %w", err)
		}
	}
	identities, err := agekeys.Identities(s.identityFile)
	if err != nil {
		return nil, err
	}
	if err := agekeys.CheckPair(identities, s.recipients); err != nil {
		return nil, err
	}
	return &restoreIfEmpty{
		restoreSettings: s, backups: backups, identities: identities, logger: s.destination.Logger, conditions: conditions, waiting: waiting,
	}, nil
}

func openForRestore(place backupPlace) (source.Place, error) {
	if place.dir != "" {
		return backup.NewReadDir(place.dir), nil
	}
	target, err := place.openTarget()
	if err != nil {
		return nil, err
	}
	backups, ok := target.(source.Place)
	if !ok {
		return nil, fmt.Errorf("--restore-if-empty: %s cannot hold a continuous backup", target)
	}
	return backups, nil
}

func (r *restoreIfEmpty) hasData(ctx context.Context) (has bool, err error) {
	if r.hasFiles {
		return r.destination.HasData(ctx)
	}
	err = postgres.Await(ctx, r.logger, func() error {
		has, err = r.destination.HasData(ctx)
		return err
	})
	return has, err
}

// run returns nil when the server may open its log.
func (r *restoreIfEmpty) run(ctx context.Context) error {
	if has, err := r.hasData(ctx); has || err != nil {
		return err
	}
	r.logger.Info("the server has no data: looking for a backup", "place", r.backups.String())
	r.waiting.report("the server has no data, and looks for a backup")
	var err error
	if r.vacancy, err = r.newVacancy(ctx); err != nil {
		return err
	}
	defer r.closePeerPort()
	defer r.setCondition(nil)
	var reasons reminder.Reminder
	for start := time.Now(); ; {
		err := r.attempt(ctx)
		r.setCondition(err)
		pause := restoreBackoff.PollPause(time.Since(start))
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil:
			r.waiting.report("the server is starting")
			return nil
		case errors.Is(err, restore.ErrOvertaken), errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
			return fmt.Errorf("--restore-if-empty: %w", r.withRemedy(err))
		case errors.Is(err, drivers.ErrNoSpace):
			return fmt.Errorf("--restore-if-empty: %w", err)
		case errors.Is(err, restore.ErrBusy), errors.Is(err, postgres.ErrBusy), errors.Is(err, restore.ErrHasData), errors.Is(err, postgres.ErrExists):
			err = errors.New("another server is making the store")
		case errors.As(err, new(*archive.BadObjectError)):
			pause = badBackupPause
		case !errors.As(err, new(postponed)) && !errors.Is(err, restore.ErrSource):
			return fmt.Errorf("--restore-if-empty: %w", err)
		}
		r.waiting.report("the server has no data: " + r.withRemedy(err).Error())
		if len(r.conditions.All()) == 0 && reasons.Due(err.Error()) { // a condition logs itself
			r.logger.Warn("the server has no data, and waits before it restores or starts empty", "reason", r.withRemedy(err).Error())
		}
		if !wait.Sleep(ctx, pause) {
			return ctx.Err()
		}
		if has, err := r.hasData(ctx); has || err != nil {
			return err
		}
	}
}

// setCondition sets the condition that the result of an attempt stands for, and clears the others.
func (r *restoreIfEmpty) setCondition(err error) {
	for name, holds := range map[condition.Name]bool{
		condition.NewerBackup:   source.PassesOver(err) || errors.Is(err, errOnlySnapshots),
		condition.BackupInUse:   errors.Is(err, errInUse),
		condition.SeveralStores: errors.Is(err, archive.ErrSeveralStores),
	} {
		if holds {
			r.conditions.Set(condition.Condition{Name: name, Text: "the server has no data, and waits: " + err.Error(), Remedy: r.remedyFor(err)})
		} else {
			r.conditions.Clear(name)
		}
	}
}

// withRemedy adds what the operator can do to an error of package archive.
func (r *restoreIfEmpty) withRemedy(err error) error {
	if remedy := r.remedyFor(err); remedy != "" {
		return fmt.Errorf("%w. %s", err, remedy)
	}
	return err
}

func (r *restoreIfEmpty) remedyFor(err error) string {
	switch {
	case errors.Is(err, errInUse):
		return "Stop that server, or start this one without --restore-if-empty and with a destination of its own"
	case errors.Is(err, errOnlySnapshots):
		return "Restore one with keelson restore --from. " + source.StartEmpty
	}
	return source.Advisor{Reader: source.Server, Commands: r}.Remedy(err)
}

// RestoreSnapshot implements source.Commands.
func (r *restoreIfEmpty) RestoreSnapshot(b backup.Backup) string {
	return restore.SnapshotCommand(r.destination.Flags, b)
}

// AcceptSnapshot implements source.Commands.
func (r *restoreIfEmpty) AcceptSnapshot(b backup.Backup) string {
	return restore.AcceptCommand(r.destination.Flags, "--snapshot="+b.Name())
}

// AcceptTimeline returns the command that gives up a timeline of the last listing. It needs the key to find a branch that has no note.
func (r *restoreIfEmpty) AcceptTimeline(t *archive.Timeline) string {
	flags := []string{"--backup-store=" + r.seen.Store.String(), "--timeline=" + t.ID.String()}
	if t.Trunk != nil && r.identityFile != "" {
		flags = append(flags, "--backup-identity-file="+restore.Absolute(r.identityFile))
	}
	return restore.AcceptCommand(r.destination.Flags, flags...)
}

func (r *restoreIfEmpty) closePeerPort() {
	if r.vacancy != nil {
		r.vacancy.ClosePeerPort()
	}
}

// openPeerPort opens the peer port. A single server does without, if it cannot: it would not open that port otherwise.
func (r *restoreIfEmpty) openPeerPort(ctx context.Context) error {
	switch {
	case r.vacancy == nil:
	case !r.vacancy.Alone():
		return datastore.AwaitUnused(ctx, r.logger, "a peer URL's address", func() error { return r.vacancy.OpenPeerPort(ctx) })
	default:
		if err := r.vacancy.OpenPeerPort(ctx); err != nil {
			r.logger.Warn("the peer port cannot be opened, so calls of a running cluster would go unnoticed", "error", err)
			r.vacancy = nil
		}
	}
	return nil
}

// attempt takes steps 2 to 6.
func (r *restoreIfEmpty) attempt(ctx context.Context) error {
	store, unreadable := r.listBackup(ctx)
	if store == nil {
		r.closePeerPort()
	} else if err := r.openPeerPort(ctx); err != nil {
		return err
	}
	survey := new(cluster.Survey)
	if r.vacancy != nil {
		survey = r.vacancy.Survey(ctx)
	}
	switch {
	case survey.Joinable != nil:
		r.logger.Info("the cluster runs, and expects this member: it gets its data from the leader, not from the backup")
		r.joinable = survey.Joinable
		return r.destination.Clear(ctx)
	case unreadable != nil:
		return postponed{unreadable}
	case store == nil && len(survey.Vacant) > 0:
		return postponed{fmt.Errorf("%s holds no backup, but %s can see one: give all members the same destination", r.backups, strings.Join(survey.Vacant, ", "))}
	case store == nil:
		return r.startEmpty(ctx)
	}
	growing := r.checkQuiet(store)
	if r.vacancy != nil {
		if err := r.vacancy.MayRestore(survey); err != nil {
			return postponed{err}
		}
	}
	if growing != nil {
		return postponed{growing}
	}
	return r.restore(ctx)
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
		return nil, fmt.Errorf("%w; the newest is %s%s", errOnlySnapshots, r.backups, newest.Name())
	}
	return nil, nil
}

func (r *restoreIfEmpty) startEmpty(ctx context.Context) error {
	// Another server on this database may see a backup, and be restoring it. In a directory, the traces of a restore refuse the start.
	if !r.hasFiles {
		if err := r.destination.Clear(ctx); err != nil {
			return err
		}
	}
	r.logger.Info("the destination holds no backup: nothing is restored", "place", r.backups.String())
	return nil
}

var (
	errOnlySnapshots = errors.New("the destination holds only scheduled snapshots")
	errWatching      = errors.New("the store may still run elsewhere, so its backup is watched first. It is restored if it stands still")
	errInUse         = errors.New("the backup has just been written to, so its store may still run elsewhere")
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

func (r *restoreIfEmpty) restore(ctx context.Context) error {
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
	start := time.Now()
	logged := start
	request := restore.Request{
		From: from,
		Seen: reached,
		Opened: func(s *source.State) {
			r.logger.Warn("restoring the backup", "store", s.Store.String(), "timeline", s.Timeline, "moment", s.At.String())
			r.waiting.report("restoring the backup")
			for _, note := range s.Notes {
				r.logger.Warn(note)
			}
		},
		Progress: func(step string, done, total int64) {
			if time.Since(logged) >= restoreLogInterval {
				logged = time.Now()
				r.logger.Info(step, "keys", done, "of", total)
				r.waiting.report(fmt.Sprintf("%s: %d of %d keys", step, done, total))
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
	restored, err := r.destination.Restore(ctx, request)
	if err != nil && ctx.Err() != nil {
		r.logger.Warn("the restore was stopped, and begins again at the next start. If a startup probe stopped it, give that probe more time",
			"took", time.Since(start).String())
	}
	if err == nil {
		age := r.destination.Flags.Machine.Now().Sub(restored.At.Time).Round(time.Second)
		r.logger.Warn("the backup is restored; later writes are lost", "moment", restored.At.String(), "age", age.String(),
			"keys", restored.Keys, "leases", restored.Leases, "alarms_left_out", restored.Alarms, "revision", restored.Revision, "took", time.Since(start).String())
	}
	return err
}
