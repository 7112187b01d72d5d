// Package backups is what a running server does with the flags of config.Backup. The process calls it at three points of a start:
//
//  1. [New] checks the flags, and returns the [Set] of backups that they ask for.
//  2. [NewRestorer] returns the part that looks into the destination if the server has no data, and restores it with --restore-if-empty.
//  3. [Set.Attach] adds the continuous backup and the scheduled snapshots to the store, each with its audit.
//
// A member with --peers also gets a [Comparer], which tells it after a lost quorum whether a backup has newer data.
//
// The work is done by the packages ship, backup, audit and restore, which know no running store. This package connects them to a store,
// and to each other.
//
//   - The continuous backup begins only after the group has launched, because a start that is given up must leave no trace in it. It
//     outlasts the store's last write, and then uploads the rest. It is the store's Hold.
//   - The scheduled snapshots run with the front.
//   - The store's Guard asks both kinds whether the store has gone back.
//
// The methods of a Set are safe for concurrent use, once the store is open.
package backups

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/server/usage"
)

// Set is the backups of one store.
type Set struct {
	flags      *config.Options
	remedies   *restore.Remedies
	continuous *continuous // nil without --backup-continuous
	scheduled  *scheduled  // nil without --backup-schedule
}

// New checks the flags of the backups, so that a start refuses a wrong one before it waits for anything. It reads the files with a
// bucket's credentials, but does not access the destination: that may hang or be unmounted.
//
// The remedies make the plans for the conditions of the backups. A caller that only checks the flags may pass nil.
func New(flags *config.Options, remedies *restore.Remedies) (b *Set, err error) {
	b = &Set{flags: flags, remedies: remedies}
	if flags.BackupSchedule != "" {
		if b.scheduled, err = newScheduled(b); err != nil {
			return nil, err
		}
	}
	if flags.BackupContinuous != 0 {
		if b.continuous, err = newContinuous(b); err != nil {
			return nil, err
		}
	}
	return b, nil
}

// Open returns the directory or bucket that a server writes its backups to, or nil if the flags name none. It does not access it.
func Open(flags *config.Options) (destination.Target, error) {
	place := flags.BackupDestination()
	if !place.IsSet() {
		return nil, nil
	}
	target, err := place.OpenTarget(dataDirs(flags)...)
	rememberMount(target, flags)
	return target, err
}

func rememberMount(target destination.Target, flags *config.Options) {
	if dir, ok := target.(*destination.Directory); ok {
		dir.RememberMountIn(flags.MountNote(datadir.BackupMount))
	}
}

func mountCheck(flags *config.Options) func() error {
	return flags.BackupDestination().MountCheck(flags.MountNote(datadir.BackupMount), dataDirs(flags)...)
}

// dataDirs returns the directories with the server's live data. A backup on their disk must leave room for them.
func dataDirs(flags *config.Options) []string {
	switch {
	case flags.Datastore != "":
		return nil
	case flags.WALDir != "":
		return []string{flags.DataDir, flags.WALDir}
	}
	return []string{flags.DataDir}
}

// Server is what the backups need from the process, besides the flags.
type Server struct {
	// AwaitData returns true as soon as the store has data that could be restored, and false if ctx ends first. The continuous backup
	// does not begin earlier.
	AwaitData func(context.Context) bool
	// Issuer returns the issuer of the server's certificate, for archive.Mark.
	Issuer func() string
	// HostedAs is the ID that a host gives its store in the continuous backup. It is 0 outside a host.
	HostedAs archive.StoreID
}

func (s Server) hosted() bool { return s.HostedAs != 0 }

// Attach adds the backups to the store that is opened with the given options. Call it once, right before the store is loaded.
func (b *Set) Attach(to *store.Options, server Server) {
	if !b.flags.MakesBackups() {
		to.Attach(store.Attachment{Offer: func() store.Offer {
			return store.Offer{Proofs: restoreProof("the backup", condition.Always(condition.NotSetUp, "it has no backup"))}
		}})
		return
	}
	if b.continuous != nil {
		b.continuous.attach(to, server)
	}
	if b.scheduled != nil {
		b.scheduled.attach(to)
	}
	offer := store.Offer{Overview: func(o *usage.Options) {
		o.Backups = b.States
		o.RepairBackup = func() remedy.Plan { return diagnose.Place(b.flags.BackupDestination().String(), b.failure()) }
	}}
	if !server.hosted() { // a host checks the disk once for all its stores
		offer.Check(DiskCheck(b.flags))
	}
	to.Attach(store.Attachment{Offer: func() store.Offer { return offer }})
}

// Continuous returns the directory or bucket of the continuous backup, or nil if that backup is off.
func (b *Set) Continuous() destination.Target {
	if b.continuous == nil {
		return nil
	}
	return b.continuous.target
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
// The continuous backup must be on.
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

// explainUnlisted explains a failed listing of the other kind of backup. The first backup of one kind takes its encryption from the other
// kind, and all later ones follow it. So it waits for that listing, also if the credentials are good for only one kind.
func explainUnlisted(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("without the setting backup-recipient or backup-unencrypted, the first backup must see whether the others are encrypted: %w", err)
}

// listSnapshots lists the scheduled backups in a destination. Call archive.List first: it finds the parent directory, and a
// missing directory is then an empty one.
func listSnapshots(ctx context.Context, place destination.Destination, target destination.Target) ([]destination.Snapshot, error) {
	snapshots, err := target.List(ctx)
	if !place.InBucket() && errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	return snapshots, err
}

// The code below sets up the checks of package audit, which tell keelson status whether the backups could be restored.

// DiskCheck returns the check for backup_unmounted and backup_same_disk.
func DiskCheck(flags *config.Options) condition.Check {
	d := audit.Disk{Dir: flags.BackupDestination().Dir(), DataDirs: dataDirs(flags), CheckMount: mountCheck(flags)}
	return d.Check()
}

// SpareProof tests whether a spare could continue the backups if it became the leader. A spare has no store to attach them to.
func (b *Set) SpareProof() condition.Proof {
	if !b.flags.MakesBackups() {
		return condition.Always(condition.NotSetUp, "")
	}
	target, err := Open(b.flags)
	if err != nil {
		return condition.Always(condition.NotShown, "")
	}
	return audit.Spare{Settings: b.auditSettings(), Place: target, Continuous: b.continuous != nil}.Prove
}

func (b *Set) auditSettings() audit.Settings {
	f := b.flags
	s := audit.Settings{
		Dir: f.BackupDestination().Dir(), DataDirs: dataDirs(f), CheckMount: mountCheck(f),
		Keyless: f.EncryptionUndecided(), CheckKey: b.checkKey, Remedies: b.remedies,
	}
	if f.BackupIdentityFile != "" {
		s.KeyFile = restore.Absolute(f.BackupIdentityFile)
	}
	return s
}

// checkKey returns an error if the server has a secret key that does not open its backups.
func (b *Set) checkKey() error {
	keys, err := agekeys.Reread(b.flags.BackupIdentityFile)
	if len(keys) == 0 {
		return err
	}
	return agekeys.CheckPair(keys, b.flags.BackupRecipients)
}

func (b *Set) auditOptions(s *store.Store) audit.Options {
	return audit.Options{
		Settings: b.auditSettings(), Store: s.Data, InCharge: s.Group.InCharge, Tenure: s.Tenure, Now: b.flags.Machine.Now,
		Conditions: s.Options().Conditions,
	}
}

func restoreProof(subject string, proof condition.Proof) []store.Prover {
	return []store.Prover{{Promise: condition.Restore, Subject: subject, Run: proof}}
}
