package server

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/snapshot"
)

// BackupTarget opens the backup directory or bucket. If the target is a directory, BackupTarget checks that it is writable.
func BackupTarget(o config.Options, getenv func(string) string) (backup.Target, error) {
	if o.BackupDir != "" {
		return backup.OpenDir(o.BackupDir)
	}
	return backup.OpenS3(BackupS3(o, getenv))
}

// BackupS3 returns the options of the backup bucket. A nil getenv means the environment of the process.
func BackupS3(o config.Options, getenv func(string) string) backup.S3Options {
	return backup.S3Options{
		Bucket: o.BackupS3Bucket, Prefix: o.BackupS3Prefix, Endpoint: o.BackupS3Endpoint, Region: o.BackupS3Region,
		CredentialsFile: o.BackupS3CredentialsFile, CAFile: o.BackupS3CAFile, Getenv: getenv,
	}
}

type backups struct {
	schedule backup.Schedule
	target   backup.Target
}

// openBackups checks the backup options and sets n.backups. It does nothing if no backup schedule is configured.
func (n *Node) openBackups() (err error) {
	if n.opts.BackupSchedule == "" {
		return nil
	}
	b := new(backups)
	if b.schedule, err = backup.ParseSchedule(n.opts.BackupSchedule); err != nil {
		return fmt.Errorf("--backup-schedule: %w", err)
	}
	if n.opts.BackupDir != "" {
		// Do not access the directory yet. It may hang or be unmounted, and that must not delay the server's start.
		b.target = backup.NewWriteDir(n.opts.BackupDir)
	} else if n.host.OpenBucket == nil {
		return errors.New("an embedded server cannot make backups to S3: use --backup-dir")
	} else if b.target, err = n.host.OpenBucket(n.opts, nil); err != nil {
		return err
	}
	n.backups = b
	return nil
}

func (n *Node) newBackupRunner(cluster uint64, snapshots *snapshot.Maker) *backup.Runner {
	places := backup.Places{Snapshots: snapshots.Dir(), Backups: n.opts.BackupDir}
	if n.hasFiles() {
		places.Stores = []string{n.opts.DataDir}
		if n.opts.WALDir != "" {
			places.Stores = append(places.Stores, n.opts.WALDir)
		}
	}
	n.logger.Info("scheduled backups are on", "schedule", n.opts.BackupSchedule, "target", n.backups.target.String())
	return backup.NewRunner(backup.Options{
		Source: func(ctx context.Context) (*backup.Snapshot, error) {
			stream, revision, err := snapshots.Take(ctx)
			if err != nil {
				return nil, err
			}
			return &backup.Snapshot{ReadCloser: stream, Size: stream.Size(), Revision: revision}, nil
		},
		Target: n.backups.target, Schedule: n.backups.schedule, Cluster: cluster, Leads: n.group.inCharge, Logger: n.logger,
		Ready:    func(ctx context.Context) error { return n.backupRoom(ctx, places) },
		Keep:     backup.Keep{Count: n.opts.BackupKeep, For: n.opts.BackupKeepFor},
		Revision: func() int64 { return n.store.Index().Rev }, Vouch: verifyBackupHash,
	})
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
func (n *Node) backupRoom(ctx context.Context, places backup.Places) error {
	size, err := n.snapshotSize(ctx)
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
func (n *Node) snapshotSize(ctx context.Context) (int64, error) {
	needs := etcdfile.EstimateSize(n.store.Index().Versions())
	if _, estimated := n.log.(drivers.Estimator); estimated {
		return needs, nil
	}
	_, inUse, err := n.log.Size(ctx)
	if err != nil {
		return 0, err
	}
	return min(inUse, needs), nil
}
