package process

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
	s.waiting.report(reason)
}
