package backups

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Options configures the backups of a store. The zero value is a store without backups.
type Options struct {
	// Continuous configures the continuous backup. Default: none.
	Continuous *ship.Options
	// AwaitData returns true as soon as the store has data that could be restored, and false if ctx ends first. The continuous backup
	// needs it, and does not begin earlier.
	AwaitData func(context.Context) bool
	// Schedule makes the scheduled snapshots. Default: none.
	Schedule Schedule
	// Place is the name of the destination.
	Place string
	// Audit has the settings for the promise of a restore.
	Audit audit.Settings
}

// Set is the backups of one store.
type Set struct {
	continuous *continuous // nil without Options.Continuous
	scheduled  *scheduled  // nil without Options.Schedule
}

// Attach adds the backups to the store that is opened with the given options.
func Attach(to *store.Options, o Options) *Set {
	b := new(Set)
	to.Reporting.Backups = b.States
	if o.Continuous == nil && o.Schedule == nil {
		to.Attach(store.Attachment{Offer: func() store.Offer {
			return store.Offer{Proofs: restoreProof("the backup", condition.Always(condition.NotSetUp, "it has no backup"))}
		}})
		return b
	}
	if o.Continuous != nil {
		b.continuous = attachContinuous(to, o)
	}
	if o.Schedule != nil {
		b.scheduled = attachScheduled(to, o, b.continuous)
	}
	to.Reporting.RepairBackup = func() remedy.Plan { return audit.Repair(o.Place, b.failure()) }
	return b
}

func restoreProof(subject string, proof condition.Proof) []store.Prover {
	return []store.Prover{{Promise: condition.Restore, Subject: subject, Run: proof}}
}

func auditOptions(s *store.Store, settings audit.Settings) audit.Options {
	o := s.Options()
	return audit.Options{Settings: settings, Store: s.Data, InCharge: s.Group.InCharge, Tenure: s.Tenure, Now: o.Machine.Now, Conditions: o.Conditions}
}

// failure returns the errors of the last attempts, or nil.
func (b *Set) failure() (err error) {
	if b.continuous != nil {
		err = b.continuous.Failure()
	}
	if b.scheduled == nil {
		return err
	}
	if runner := b.scheduled.runner.Load(); runner != nil {
		err = errors.Join(err, runner.Failure())
	}
	return err
}

// States returns the states of the two backups. One that is off is nil.
func (b *Set) States() (scheduled, continuous *usagepb.BackupState) {
	if b.continuous != nil {
		continuous = b.continuous.state()
	}
	return b.Scheduled(), continuous
}

// Scheduled returns the state of the scheduled snapshots. It returns nil if there are none, and until the store serves.
func (b *Set) Scheduled() *usagepb.BackupState {
	if b.scheduled == nil {
		return nil
	}
	return b.scheduled.state()
}

// Failing reports whether this server's last attempt at a backup has failed.
func (b *Set) Failing() bool {
	scheduled, continuous := b.States()
	return scheduled.GetFailing() || continuous.GetFailing()
}

// Covers reports whether the continuous backup is known to reach a position, and whether its last upload has failed.
// Options.Continuous must be set.
func (b *Set) Covers(position int64) (covered, failing bool) {
	_, failing = b.continuous.Progress()
	return b.continuous.Covers(position), failing
}

// StoppedComplete reports whether the continuous backup had all acknowledged writes when the store's Run returned.
func (b *Set) StoppedComplete() bool { return b.continuous != nil && b.continuous.complete.Load() }

// NotUploaded returns an error if the last upload of the continuous backup has failed. The store's Run must have returned.
func (b *Set) NotUploaded() error {
	if b == nil || b.continuous == nil {
		return nil
	}
	return b.continuous.notUploaded
}
