package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// scheduleSettings has the flags of the scheduled backups.
type scheduleSettings struct {
	schedule     backup.Schedule
	scheduleText string
	place        backupPlace
	target       backup.Target
	keep         backup.Keep
	recipients   []string
	unencrypted  bool
	// forced is set with --force-new-cluster.
	forced  bool
	machine machine.Machine
}

// scheduledBackups makes the scheduled backups of a store. It implements backups.Schedule.
type scheduledBackups struct {
	scheduleSettings
	store          *store.Store
	log            store.Log
	loadedAt       time.Time     // when the store began to load
	loaded         int64         // its revision then, before any raise
	hasFiles       bool          // the log is a member's own
	slots          chan struct{} // store.Shared.Snapshots; nil if there is no limit
	conditions     *condition.List
	remedies       restore.Remedies
	logger         *slog.Logger
	runner         *backup.Runner // set by NewRunner
	mayBeUnmounted atomic.Bool    // recall has found no snapshot from before the start, although the store is not new
}

func (b *scheduledBackups) Open(s *store.Store) error {
	b.store = s
	b.loaded = s.Data.Index().Rev
	s.Guard.AddBackup(b.recall)
	return nil
}

// State gives the time from the newest backup until the next is due as the interval.
func (b *scheduledBackups) State() *usagepb.BackupState {
	state := &usagepb.BackupState{Failing: b.runner.Stats().Failed, Failure: audit.Cause(b.runner.Failure())}
	from := b.schedule.Next(b.machine.Now())
	if last, age := b.runner.Last(); !last.Time.IsZero() {
		from = last.Time
		if made := b.machine.Now().Add(-age); from.Sub(made) > time.Second { // the clock has gone back
			from = made
		}
		state.LastUnixMs = max(from.UnixMilli(), 0)
	}
	state.IntervalMs = max(b.schedule.Next(from).Sub(from).Milliseconds(), 0)
	return state
}

func (b *scheduledBackups) NewRunner() audit.Schedule {
	b.runner = backup.NewRunner(b.runnerOptions())
	return audit.Schedule{Runner: b.runner, Place: b.target, Keep: b.keep}
}

func (b *scheduledBackups) runnerOptions() backup.Options {
	snapshots := b.store.Snapshots
	places := backup.Places{Snapshots: snapshots.Dir(), Backups: b.place.Dir(), Stores: b.place.storeDirs}
	b.logger.Info("scheduled backups are on", "schedule", b.scheduleText, "target", b.target.String())
	return backup.Options{
		Source: func(ctx context.Context) (*backup.Snapshot, error) {
			release, err := b.awaitSnapshotSlot(ctx) // the backups of all stores are due at once
			if err != nil {
				return nil, err
			}
			defer release()
			taken := b.machine.Now()
			stream, state, err := snapshots.Take(ctx)
			if err != nil {
				return nil, err
			}
			return &backup.Snapshot{ReadCloser: stream, Size: stream.Size(), Revision: state.Rev, Lineage: state.Lineage(), Taken: taken}, nil
		},
		Target: b.target, Schedule: b.schedule, Cluster: b.store.ClusterID(), Leads: b.store.Group.InCharge, Logger: b.logger,
		Ready:    func(ctx context.Context) error { return b.checkRoom(ctx, places) },
		Keep:     b.keep,
		Now:      b.machine.Now,
		Revision: func() int64 { return b.store.Data.Index().Rev }, Verify: verifyBackupHash, Recipients: b.recipients,
		Loaded: b.loadedRevision(), LoadedAt: b.loadedAt,
		Committed: b.committedRevision, Lineage: func() *lineage.Lineage { return b.store.Data.Index().Lineage() },
		KeepEncrypted: !b.unencrypted, Report: b.reportSnapshots,
		OthersEncrypted: func(ctx context.Context) (bool, error) {
			encrypted, err := source.ContinuousEncrypted(ctx, b.target, archive.StoreID(b.store.Data.Index().Identity().Store))
			return encrypted, explainUnlisted(err)
		},
	}
}

// loadedRevision returns the store's revision before it serves clients. It returns 0 if other members may be ahead.
func (b *scheduledBackups) loadedRevision() int64 {
	members := b.store.Data.Index().Members()
	alone := len(members) == 1 && members[0].ID == b.store.MemberID()
	if b.hasFiles && !alone && !b.forced {
		return 0
	}
	return b.loaded
}

func (b *scheduledBackups) committedRevision(ctx context.Context) (int64, error) {
	ix, err := b.store.Data.Linearizable(ctx)
	if err != nil {
		return 0, err
	}
	return ix.Rev, nil
}

// reportSnapshots sets the conditions of the scheduled backups.
func (b *scheduledBackups) reportSnapshots(f backup.Findings) {
	if f.Buried != nil {
		b.learnOfBuried(f.Buried)
		text := f.Buried.Error()
		if f.Unmarked {
			text += ". This cannot be recorded in the backup's destination, so a restart may forget it"
		}
		b.conditions.Set(condition.Condition{Name: condition.BuriedSnapshot, Text: text, Plan: b.remedies.Snapshot(f.Buried.Backup)})
	} else {
		b.conditions.Clear(condition.BuriedSnapshot)
	}
	if f.Unencrypted {
		b.conditions.Set(condition.Condition{
			Name: condition.SnapshotsUnencrypted, Text: "the backups in this destination are encrypted, but this server has no key to encrypt for, so it makes none",
			Plan: ship.EncryptionPlan(),
		})
	} else {
		b.conditions.Clear(condition.SnapshotsUnencrypted)
	}
}

func verifyBackupHash(r io.Reader) error {
	err := etcdfile.VerifyHash(r)
	if errors.Is(err, etcdfile.ErrHash) {
		return fmt.Errorf("%w: %w", backup.ErrAltered, err)
	}
	return err
}

// checkRoom checks that there is space for a snapshot, and for its copy in a backup directory. Scheduled backups run unattended,
// so they must not fill a disk that the store may need.
func (b *scheduledBackups) checkRoom(ctx context.Context, places backup.Places) error {
	size, err := b.snapshotSize(ctx)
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
func (b *scheduledBackups) snapshotSize(ctx context.Context) (int64, error) {
	needs := etcdfile.EstimateSize(b.store.Data.Index().Versions())
	if _, estimated := b.log.(drivers.Estimator); estimated {
		return needs, nil
	}
	_, inUse, err := b.log.Size(ctx)
	if err != nil {
		return 0, err
	}
	return min(inUse, needs), nil
}

// awaitSnapshotSlot waits until the host has room for making a snapshot. The caller must call release, unless there is an error.
func (b *scheduledBackups) awaitSnapshotSlot(ctx context.Context) (release func(), err error) {
	if b.slots == nil {
		return func() {}, nil
	}
	select {
	case b.slots <- struct{}{}:
		return func() { <-b.slots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
