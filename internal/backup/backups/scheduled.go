package backups

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/store"
)

// scheduled is the scheduled snapshots of a store.
type scheduled struct {
	set      *Set
	schedule backup.Schedule
	target   destination.Target

	// attach sets these fields.
	log      store.Log
	loadedAt time.Time     // when the store began to load
	slots    chan struct{} // etcdv3.Shared.SnapshotSlots; nil if there is no limit

	// open sets these fields.
	store  *store.Store
	loaded int64 // the revision that was loaded, before any raise

	// offer sets these fields.
	runner  atomic.Pointer[backup.Runner]
	auditor *audit.Auditor

	// mayBeUnmounted is set if recall has found no snapshot from before the start, although the store is not new.
	mayBeUnmounted atomic.Bool
}

func newScheduled(b *Set) (s *scheduled, err error) {
	s = &scheduled{set: b}
	if s.schedule, err = backup.ParseSchedule(b.flags.BackupSchedule); err != nil {
		return nil, fmt.Errorf("--backup-schedule: %w", err)
	}
	s.target, err = Open(b.flags)
	return s, err
}

func (s *scheduled) attach(to *store.Options) {
	s.log, s.loadedAt, s.slots = to.Log, time.Now(), to.Shared.SnapshotSlots
	to.Attach(store.Attachment{Open: s.open, Offer: s.offer, Run: s.run, Span: store.WithFront})
}

func (s *scheduled) open(opened *store.Store) error {
	s.store = opened
	s.loaded = opened.Data.Index().Rev
	opened.Guard.AddBackup(s.recall)
	return nil
}

func (s *scheduled) offer() store.Offer {
	o := s.runnerOptions()
	o.Logger.Info("scheduled backups are on", "schedule", s.set.flags.BackupSchedule, "target", s.target.String())
	runner := backup.NewRunner(o)
	audited := audit.Schedule{Runner: runner, Place: s.target, Keep: o.Keep, Cluster: o.Cluster}
	if c := s.set.continuous; c != nil {
		audited.Continuous = c.Shipper
	}
	s.auditor = audit.Scheduled(s.set.auditOptions(s.store), audited)
	s.runner.Store(runner)
	return store.Offer{Metrics: runner, Proofs: restoreProof("the snapshots", s.auditor.Prove)}
}

func (s *scheduled) run(ctx context.Context) error {
	defer s.auditor.Start(ctx)()
	return s.runner.Load().Run(ctx)
}

// state returns nil until the store serves. It gives the time from the newest backup until the next is due as the interval.
func (s *scheduled) state() *usagepb.BackupState {
	runner, clock := s.runner.Load(), s.set.flags.Machine
	if runner == nil {
		return nil
	}
	state := &usagepb.BackupState{InCharge: s.store.Group.InCharge(), Failing: runner.Stats().Failed, Failure: audit.Cause(runner.Failure())}
	from := s.schedule.Next(clock.Now())
	if last, age := runner.Last(); !last.Time.IsZero() {
		from = last.Time
		if made := clock.Now().Add(-age); from.Sub(made) > time.Second { // the clock has gone back
			from = made
		}
		state.LastUnixMs = max(from.UnixMilli(), 0)
	}
	state.IntervalMs = max(s.schedule.Next(from).Sub(from).Milliseconds(), 0)
	return state
}

func (s *scheduled) runnerOptions() backup.Options {
	f, snapshots := s.set.flags, s.store.Snapshots
	places := destination.Places{Snapshots: snapshots.Dir(), Backups: f.BackupDestination().Dir(), Stores: dataDirs(f)}
	return backup.Options{
		Source: func(ctx context.Context) (*backup.Snapshot, error) {
			release, err := s.awaitSnapshotSlot(ctx) // the backups of all stores are due at once
			if err != nil {
				return nil, err
			}
			defer release()
			taken := f.Machine.Now()
			stream, state, err := snapshots.Take(ctx)
			if err != nil {
				return nil, err
			}
			return &backup.Snapshot{ReadCloser: stream, Size: stream.Size(), Revision: state.Rev, Lineage: state.Lineage(), Taken: taken}, nil
		},
		Target: s.target, Schedule: s.schedule, Cluster: s.store.ClusterID(), Leads: s.store.Group.InCharge, Logger: s.store.Options().Logger,
		Ready:    func(ctx context.Context) error { return s.checkRoom(ctx, places) },
		Keep:     backup.Keep{Count: f.BackupKeep, For: f.BackupKeepFor},
		Now:      f.Machine.Now,
		Revision: func() int64 { return s.store.Data.Index().Rev }, Verify: verifyBackupHash, Recipients: f.BackupRecipients,
		Loaded: s.loadedRevision(), LoadedAt: s.loadedAt,
		Committed: s.committedRevision, Lineage: func() *lineage.Lineage { return s.store.Data.Index().Lineage() },
		KeepEncrypted: !f.BackupUnencrypted, Report: s.reportSnapshots,
		OthersEncrypted: func(ctx context.Context) (bool, error) {
			encrypted, err := source.ContinuousEncrypted(ctx, s.target, archive.StoreID(s.store.Data.Index().Identity().Store))
			return encrypted, explainUnlisted(err)
		},
	}
}

// loadedRevision returns the store's revision before it serves clients. It returns 0 if other members may be ahead.
func (s *scheduled) loadedRevision() int64 {
	members := s.store.Data.Index().Members()
	alone := len(members) == 1 && members[0].ID == s.store.MemberID()
	ownLog := s.set.flags.Datastore == "" // a shared log has every acknowledged write
	if ownLog && !alone && !s.set.flags.ForceNewCluster {
		return 0
	}
	return s.loaded
}

func (s *scheduled) committedRevision(ctx context.Context) (int64, error) {
	ix, err := s.store.Data.Linearizable(ctx)
	if err != nil {
		return 0, err
	}
	return ix.Rev, nil
}

// reportSnapshots sets the conditions of the scheduled backups.
func (s *scheduled) reportSnapshots(f backup.Findings) {
	conditions := s.store.Options().Conditions
	if f.Buried != nil {
		s.learnOfBuried(f.Buried)
		text := f.Buried.Error()
		if f.Unmarked {
			text += ". This cannot be recorded in the backup's destination, so a restart may forget it"
		}
		conditions.Set(condition.Condition{Name: condition.BuriedSnapshot, Text: text, Plan: s.set.remedies.Snapshot(f.Buried.Backup)})
	} else {
		conditions.Clear(condition.BuriedSnapshot)
	}
	if f.Unencrypted {
		conditions.Set(condition.Condition{
			Name: condition.SnapshotsUnencrypted, Text: "the backups in this destination are encrypted, but this server has no key to encrypt for, so it makes none",
			Plan: ship.EncryptionPlan(),
		})
	} else {
		conditions.Clear(condition.SnapshotsUnencrypted)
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
func (s *scheduled) checkRoom(ctx context.Context, places destination.Places) error {
	size, err := s.snapshotSize(ctx)
	if err != nil {
		return err
	}
	// Create only the snapshot directory here. The server owns that directory, but not the backup directory.
	if err := disk.MkdirAllSynced(places.Snapshots); err != nil {
		return err
	}
	return places.Room(size)
}

// snapshotSize estimates the size of a snapshot. A snapshot omits compacted history and unused space. If the driver reports the
// exact number of bytes in use, the result is at most that number.
func (s *scheduled) snapshotSize(ctx context.Context) (int64, error) {
	needs := etcdfile.EstimateSize(s.store.Data.Index().Versions())
	if _, estimated := s.log.(drivers.Estimator); estimated {
		return needs, nil
	}
	_, inUse, err := s.log.Size(ctx)
	if err != nil {
		return 0, err
	}
	return min(inUse, needs), nil
}

// awaitSnapshotSlot waits until the host has room for making a snapshot. The caller must call release, unless there is an error.
func (s *scheduled) awaitSnapshotSlot(ctx context.Context) (release func(), err error) {
	if s.slots == nil {
		return func() {}, nil
	}
	select {
	case s.slots <- struct{}{}:
		return func() { <-s.slots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
