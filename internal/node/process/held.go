package process

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file says why the gate of package start holds a server, and names the ways on.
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
	case errors.As(err, new(*archive.BadObjectError)), errors.As(err, new(postponed)), errors.Is(err, restore.ErrSource):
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
		if s.beginWaiting != nil {
			if err := s.beginWaiting(ctx); err != nil {
				return err
			}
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
	switch {
	case source.PassesOver(why), errors.As(why, new(*onlySnapshotsError)), errors.Is(why, start.ErrBackedUp):
		name = condition.NewerBackup
	case errors.Is(why, restore.ErrInUse):
		name = condition.BackupInUse
	case errors.Is(why, archive.ErrSeveralStores):
		name = condition.SeveralStores
	}
	reason, plan := serverAdvisor.Explain(why).Error(), s.waysOn(why, name)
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
	s.waiting.report(reason)
}

// waysOn returns the plan for a reason, whose condition has this name. It returns nil if the reason needs none, or has its own advice.
func (s *starter) waysOn(why error, name condition.Name) remedy.Plan {
	o, remedies := &s.opts, s.remedies
	const wantEmpty = "you want an empty store"
	putBack := remedy.PutBack("the server's data")
	beginEmpty := append(remedies.Elsewhere(), remedies.AllowEmpty()...)

	if newer, ok := errors.AsType[*source.NewerSnapshotError](why); ok {
		return remedy.Do(restore.SnapshotStep(o, newer.Snapshot)).
			OrIf("you do not need its writes", remedies.Accept("discard them", "--snapshot="+newer.Snapshot.Name())).
			Losing("the writes that only that snapshot has")
	}
	if buried, ok := errors.AsType[*archive.BuriedError](why); ok {
		t := buried.Buried[0]
		return remedy.If("you do not need the buried writes", remedies.Accept("discard them", s.restorer.acceptFlags(t)...)).Losing("the buried writes").
			OrIf("you need them", restore.TimelineStep(o, s.restorer.watch.Extent.Store, t.ID)).Losing("the writes that only the newest timeline has")
	}
	if only, ok := errors.AsType[*onlySnapshotsError](why); ok {
		return remedy.Do(restore.SnapshotStep(o, only.newest)).OrIf(wantEmpty, beginEmpty...)
	}
	var plan remedy.Plan
	switch {
	case errors.Is(why, start.ErrHadStore):
		return remedy.If("the data still exists, as on a disk that is not mounted", putBack).
			OrIf("it has a backup, as on a share that is not mounted", remedy.PutBack("the backup")).
			OrIf("you have another backup or a snapshot", remedies.From("BACKUP")...).
			OrIf(wantEmpty, remedies.AllowEmpty()...)
	case errors.As(why, new(unreadableError)):
		return remedy.If(wantEmpty, beginEmpty...)
	case name != "" && !o.RestoreIfEmpty:
		return remedy.If("the earlier store is lost", remedies.Newest()...).OrIf(wantEmpty, beginEmpty...)
	case name == condition.BackupInUse:
		return remedy.If("this server is to have a store of its own", beginEmpty...).
			OrIf("it is to replace the whole store", remedy.StopOther("every server of the store that writes to "+s.restorer.place.String()))
	case name == condition.SeveralStores:
		for _, store := range s.restorer.catalog.Stores {
			plan = plan.OrIf(fmt.Sprintf("you want the store that reaches %s", store.Timelines[0].Reached), remedies.Change("backup-store", store.ID.String())...)
		}
	case name == condition.NewerBackup: // two histories contest the backup
		id := s.restorer.watch.Extent.Store
		for _, t := range s.restorer.catalog.Store(id).Timelines {
			if t.Head() != nil || t.Trunk != nil {
				plan = plan.OrIf(fmt.Sprintf("you want the timeline %s, which reaches %s", t.ID, t.Reached), restore.TimelineStep(o, id, t.ID)).
					Losing("the writes that only the other timelines have")
			}
		}
	}
	return plan
}

// acceptFlags returns the flags that give up a timeline of the last listing. The command needs the key to find a branch that has no note.
func (r *restorer) acceptFlags(t *archive.Timeline) []string {
	flags := []string{"--backup-store=" + r.watch.Extent.Store.String(), "--timeline=" + t.ID.String()}
	if key := r.into.Flags.BackupIdentityFile; t.Trunk != nil && key != "" {
		flags = append(flags, "--backup-identity-file="+restore.Absolute(key))
	}
	return flags
}
