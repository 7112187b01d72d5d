package process

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file reaches the data and the backup of a hosted store that is not loaded.

// BackupStore returns the store's ID in its continuous backup. It depends only on the ID in the catalog. So the store's folder has one
// backup, whatever data the store is given.
func (t Tenant) BackupStore() archive.StoreID {
	sum := sha256.Sum256([]byte(t.ID))
	return archive.StoreID(binary.BigEndian.Uint64(sum[:]) | 1)
}

// RestoreTarget returns the place of a store's data, for a restore.
func (h *Hosting) RestoreTarget(t Tenant) restore.Target {
	o := h.Flags(t)
	return restore.Target{Flags: &o, Database: h.host.Database, Logger: h.host.Logger.With("store", t.Name)}
}

// Backups returns a folder of the host's place for backups, or the whole place for "". It returns nil if the host has no place.
func (h *Hosting) Backups(folder string) (backup.Target, error) {
	o := h.Flags(Tenant{ID: folder})
	return backups.Open(&o)
}

// AuditBackup is audit.Unloaded.Evidence for a store. The host must have a place for backups.
func (h *Hosting) AuditBackup(ctx context.Context, t Tenant, reached int64) condition.Evidence {
	o := h.Flags(t)
	place, err := o.BackupDestination().Open() // it creates no folder
	if err != nil {
		return condition.Evidence{State: condition.NotKnown, Text: "the backup's destination cannot be opened: " + audit.Cause(err)}
	}
	u := audit.Unloaded{Place: place, Reached: reached, Remedies: restore.Remedies{Flags: &o, Hosted: t.Name}, Now: o.Machine.Now()}
	if o.BackupContinuous != 0 {
		u.Store = t.BackupStore()
	}
	return u.Evidence(ctx)
}

// BackupDiskCheck returns the check of the disk that has the backups of all stores.
func (h *Hosting) BackupDiskCheck() condition.Check {
	o := h.Flags(Tenant{})
	return backups.DiskCheck(&o, &restore.Remedies{Flags: &o})
}

// Index reads a store's data, and changes nothing. In a directory the error is drivers.ErrLocked while the store is loaded.
func (h *Hosting) Index(ctx context.Context, t Tenant) (_ *mvcc.Index, err error) {
	data := h.RestoreTarget(t)
	var log datastore.Log
	if data.Flags.Datastore == "" {
		log, err = datastore.Open(ctx, *data.Flags, data.Logger, true)
	} else {
		log, err = data.Schema().ReadOnly().Existing().Open(ctx)
	}
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: data.Logger})
	if err != nil {
		return nil, err
	}
	return store.Index(), nil
}

// backupDirCheck is the time between two attempts of KeepBackupDir.
const backupDirCheck = 5 * time.Second

// KeepBackupDir creates the directory of --backup-to whenever it is missing, until ctx ends. Each store creates only its own folder there, and reports
// failures. As for a plain server, the parent is never created. The disk may hang, so do not wait for the end.
func (h *Hosting) KeepBackupDir(ctx context.Context) {
	dir := h.opts.BackupDestination().Dir()
	for pause := time.Duration(0); dir != "" && wait.Sleep(ctx, pause); pause = backupDirCheck {
		_ = syncdir.Mkdir(dir)
	}
}

// The next methods handle lost writes on Postgres. Their errors wrap fs.ErrNotExist if its data are gone.

// MarkLostWrites marks the store's log if it lacks t.Seen, and then returns the revision of the loss. Otherwise it returns 0.
func (h *Hosting) MarkLostWrites(ctx context.Context, t Tenant) (revision int64, err error) {
	err = h.withLog(ctx, t, func(log drivers.Shared) error {
		lacks, err := t.Seen.MayBeLost(ctx, log)
		if lacks {
			revision, err = loss.NewDetector(log, t.Seen).MarkIfLost(ctx)
		}
		return err
	})
	return revision, err
}

// Now reads the wall clock.
func (h *Hosting) Now() time.Time { return h.opts.Machine.Now() }

// Accept is loss.Accept for the store's log.
func (h *Hosting) Accept(ctx context.Context, t Tenant, seen int64) (a loss.Accepted, err error) {
	err = h.withLog(ctx, t, func(log drivers.Shared) (err error) {
		a, err = loss.Accept(ctx, log, seen, h.Now())
		return err
	})
	return a, err
}

func (h *Hosting) withLog(ctx context.Context, t Tenant, fn func(drivers.Shared) error) error {
	log, err := h.RestoreTarget(t).Schema().Existing().Open(ctx)
	if err != nil {
		return err
	}
	return errors.Join(fn(log), log.Close())
}
