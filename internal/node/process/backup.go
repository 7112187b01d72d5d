package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/internal/usage/usagepb"
)

type backups struct {
	schedule backup.Schedule
	target   backup.Target
}

// state describes the backups for the service Usage. The interval is the time from the newest backup until the next is due.
func (b *backups) state(s backup.Stats) *usagepb.BackupState {
	state, from := &usagepb.BackupState{Failing: s.Failed}, b.schedule.Next(time.Now())
	if last := s.Last.Time; !last.IsZero() {
		state.LastUnixMs, from = last.UnixMilli(), last
	}
	state.IntervalMs = max(b.schedule.Next(from).Sub(from).Milliseconds(), 0)
	return state
}

// openBackups checks the backup options and sets p.backups. It does nothing if no backup schedule is configured.
func (p *Process) openBackups() (err error) {
	if p.opts.BackupSchedule == "" {
		return nil
	}
	b := new(backups)
	if b.schedule, err = backup.ParseSchedule(p.opts.BackupSchedule); err != nil {
		return fmt.Errorf("--backup-schedule: %w", err)
	}
	if b.target, err = p.openTarget(); err != nil {
		return err
	}
	p.backups = b
	return nil
}

// openTarget returns the directory or bucket for backups. It does not access it. It may hang or be unmounted, and that must not delay
// the server's start.
func (p *Process) openTarget() (backup.Target, error) {
	switch {
	case p.opts.BackupDir != "":
		return backup.NewWriteDir(p.opts.BackupDir).Beside(p.storeDirs()...), nil
	case p.host.OpenBucket == nil:
		return nil, errors.New("an embedded server cannot make backups to S3: use --backup-dir")
	}
	return p.host.OpenBucket(p.opts, nil)
}

// storeDirs returns the directories that hold the server's live data.
func (p *Process) storeDirs() []string {
	switch {
	case !p.hasFiles():
		return nil
	case p.opts.WALDir == "":
		return []string{p.opts.DataDir}
	}
	return []string{p.opts.DataDir, p.opts.WALDir}
}

func (p *Process) newBackupRunner() *backup.Runner {
	snapshots := p.store.Snapshots
	places := backup.Places{Snapshots: snapshots.Dir(), Backups: p.opts.BackupDir, Stores: p.storeDirs()}
	p.logger.Info("scheduled backups are on", "schedule", p.opts.BackupSchedule, "target", p.backups.target.String())
	var raised int64
	if p.opts.ForceNewCluster && p.hasFiles() {
		raised = int64(p.opts.ForceNewClusterBump)
	}
	return backup.NewRunner(backup.Options{
		Source: func(ctx context.Context) (*backup.Snapshot, error) {
			release, err := p.awaitSnapshotSlot(ctx) // the backups of all stores are due at once
			if err != nil {
				return nil, err
			}
			defer release()
			stream, revision, err := snapshots.Take(ctx)
			if err != nil {
				return nil, err
			}
			return &backup.Snapshot{ReadCloser: stream, Size: stream.Size(), Revision: revision}, nil
		},
		Target: p.backups.target, Schedule: p.backups.schedule, Cluster: p.store.ClusterID(), Leads: p.group.InCharge, Logger: p.logger,
		Ready:    func(ctx context.Context) error { return p.backupRoom(ctx, places) },
		Keep:     backup.Keep{Count: p.opts.BackupKeep, For: p.opts.BackupKeepFor},
		Revision: func() int64 { return p.store.Data.Index().Rev }, Vouch: verifyBackupHash, Recipients: p.opts.BackupRecipients,
		Committed: p.committedRevision, RaisedBy: raised, KeepEncrypted: !p.opts.BackupUnencrypted, Report: p.reportSnapshots,
	})
}

func (p *Process) committedRevision(ctx context.Context) (int64, error) {
	ix, err := p.store.Data.Linearizable(ctx)
	if err != nil {
		return 0, err
	}
	return ix.Rev, nil
}

// reportSnapshots sets the conditions of the scheduled backups.
func (p *Process) reportSnapshots(f backup.Findings) {
	if f.Buried != nil {
		p.conditions.Set(condition.Condition{Name: condition.BuriedSnapshot, Text: f.Buried.Error(), Remedy: restore.BuriedRemedy(&p.opts, f.Buried.Backup)})
	} else {
		p.conditions.Clear(condition.BuriedSnapshot)
	}
	if f.Unencrypted {
		p.conditions.Set(condition.Condition{
			Name: condition.SnapshotsUnencrypted, Text: backup.ErrUnencrypted.Error() + ", so this server makes none",
			Remedy: "Restart the server with --backup-recipient. To end the encryption, restart it with --backup-unencrypted",
		})
	} else {
		p.conditions.Clear(condition.SnapshotsUnencrypted)
	}
}

func verifyBackupHash(r io.Reader) error {
	err := etcdfile.VerifyHash(r)
	if errors.Is(err, etcdfile.ErrHash) {
		return fmt.Errorf("%w: %w", backup.ErrAltered, err)
	}
	return err
}

// backupRoom checks that there is space for a snapshot, and for its copy in a backup directory. Scheduled backups run unattended,
// so they must not fill a disk that the store may need.
func (p *Process) backupRoom(ctx context.Context, places backup.Places) error {
	size, err := p.snapshotSize(ctx)
	if err != nil {
		return err
	}
	// Create only the snapshot directory here. The server owns that directory, but not the backup directory.
	if err := syncdir.MkdirAll(places.Snapshots); err != nil {
		return err
	}
	return places.Room(size)
}

// snapshotSize estimates the size of a snapshot. A snapshot omits compacted history and unused space. If the driver reports the
// exact number of bytes in use, the result is at most that number.
func (p *Process) snapshotSize(ctx context.Context) (int64, error) {
	needs := etcdfile.EstimateSize(p.store.Data.Index().Versions())
	if _, estimated := p.log.(drivers.Estimator); estimated {
		return needs, nil
	}
	_, inUse, err := p.log.Size(ctx)
	if err != nil {
		return 0, err
	}
	return min(inUse, needs), nil
}
