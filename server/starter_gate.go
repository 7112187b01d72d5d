package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/start"
)

// This file carries out the steps of a server without data: it looks for a backup, restores it, or says why the gate of package start
// holds the server.
//
// A cause outside the server, such as the bucket or another member, makes it wait. Its own flags and disk make the start fail.

// gateBackoff is the pause between two attempts. Each attempt lists the backup's destination, which costs money.
var gateBackoff = wait.Backoff{First: 100 * time.Millisecond, Max: 10 * time.Second}

// badBackupPause follows an attempt that could not read an object. Such an attempt may have downloaded much.
const badBackupPause = time.Minute

var serverAdvisor = source.Advisor{Reader: source.Server}

// afterFailure takes the error of a step that restores, or clears the traces of a restore. It returns the errors that waiting cannot cure.
func (s *starter) afterFailure(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, restore.ErrOvertaken), errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
		err = serverAdvisor.Explain(err)
	case errors.Is(err, drivers.ErrNoSpace):
	case errors.Is(err, restore.ErrBusy), errors.Is(err, datastore.ErrBusy), errors.Is(err, restore.ErrHasData), errors.Is(err, datastore.ErrExists):
		return s.hold(ctx, errors.New("another server is making the store"))
	case backups.IsPostponed(err):
		return s.hold(ctx, err)
	}
	if s.facts.RestoreIfEmpty {
		return fmt.Errorf("--restore-if-empty: %w", err)
	}
	return err
}

// hold publishes the reason, and sleeps.
func (s *starter) hold(ctx context.Context, why error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if !errors.As(why, new(start.Transient)) {
		if err := s.beginWaiting(ctx); err != nil {
			return err
		}
		s.explainHold(why)
	}
	pause := gateBackoff.PollPause(time.Since(s.since))
	if errors.As(why, new(*archive.BadObjectError)) {
		pause = badBackupPause
	}
	wait.Sleep(ctx, pause)
	s.forget() // a store may appear
	return nil
}

func (s *starter) explainHold(why error) {
	var name condition.Name
	var plan remedy.Plan
	if errors.Is(why, start.ErrHadStore) {
		plan = remedy.If("the data still exists, as on a disk that is not mounted", remedy.PutBack("the server's data")).
			OrIf("it has a backup, as on a share that is not mounted", remedy.PutBack("the backup")).
			OrIf("you have another backup or a snapshot", s.remedies.From("BACKUP")...).
			OrIf("you want an empty store", s.remedies.AllowEmpty()...)
	} else if s.restorer != nil {
		name, plan = s.restorer.Explain(why)
	}
	reason := serverAdvisor.Explain(why).Error()
	if len(plan) > 0 {
		reason = why.Error() + ". " + plan.String()
	}
	if name != "" { // a condition logs itself
		s.reported.Report(condition.Condition{Name: name, Text: "the server has no data, and waits: " + why.Error(), Plan: plan})
	} else if s.reported.Report(); s.holds.Due(why.Error()) {
		s.logger.Warn("the server waits before it restores or starts empty", "reason", reason)
	}
	if !s.facts.HasData {
		reason = "the server has no data: " + reason
	}
	s.waiting.Report(reason)
}

// beginWaiting is called before a wait without a limit. The server answers probes from then on, so that Kubernetes does not restart it.
func (s *starter) beginWaiting(ctx context.Context) error {
	if s.tenant != nil { // the host answers for its stores
		return nil
	}
	return s.waiting.Begin(ctx, s.network(), s.conditions)
}

func (s *starter) listBackup(ctx context.Context) error {
	f := &s.facts
	if err := s.enterState(ctx); err != nil {
		return err
	}
	f.Backup = s.restorer.Look(ctx)
	switch {
	case !f.HasPeerPort:
	case f.RestoreIfEmpty && f.Backup.Found:
		s.waiter.Refuse(cluster.VacantRefusal(start.Vacant{Member: s.founders.Self.ID, Cluster: s.founders.Cluster}))
	default:
		s.waiter.Refuse(errNoMember)
	}
	return nil
}

func (s *starter) restore(ctx context.Context, step start.Step) (err error) {
	f := &s.facts
	switch {
	case step.Action == start.Restore:
		err = s.restorer.Restore(ctx, s.waiting.Report)
	case step.Admission != nil:
		s.logger.Info("the cluster runs, and expects this member: it gets its data from the leader, not from the backup")
		err = s.restoreTarget().Clear(ctx)
	case f.NoFiles:
		// Another server on this database may see a backup, and be restoring it. In a directory, the traces of a restore refuse the start.
		err = s.restoreTarget().Clear(ctx)
	}
	if err != nil {
		return s.afterFailure(ctx, err)
	}
	f.MayBeEmpty = step.Action == start.Begin && step.Admission == nil
	if f.MayBeEmpty && f.RestoreIfEmpty {
		s.logger.Info("the destination holds no backup: nothing is restored", "place", s.opts.BackupDestination().String())
	}
	s.leaveState()
	f.Admission = step.Admission
	s.forget()
	if s.waiting.Reported() {
		s.waiting.Report("the server is starting")
	}
	return nil
}

// Restorer checks the flags of the backup, and returns a function that passes the gate of package start. That function restores the
// backup, or waits, unless an empty store may begin. Its argument is the data directory, or the name of the log in Postgres.
// Restorer returns nil without a backup.
func Restorer(opts config.Options, env Environment) (func(ctx context.Context, store string) error, error) {
	if !opts.BackupDestination().IsSet() {
		return nil, nil
	}
	s := newStarter(newSetup(opts, env), front.NewWaiting(&opts, env.OwnsProcess))
	var err error
	if s.restorer, err = backups.NewRestorer(s.restoreTarget(), &s.remedies); err != nil {
		return nil, err
	}
	return func(ctx context.Context, store string) error {
		if opts.HasFiles() {
			s.opts.DataDir = store
		} else {
			s.opts.DatastoreName = store
		}
		if err := s.beginWaiting(ctx); err != nil {
			return err
		}
		defer s.waiting.Close()
		s.facts = start.Facts{}
		s.useFlags()
		s.facts.Peers, s.facts.NoMember = nil, true
		return s.run(ctx)
	}, nil
}
