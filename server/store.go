package server

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
)

// storeOptions returns the options of a store that has no features yet. The caller adds what its kind of server needs.
func (s *setup) storeOptions(p prepared, log openLog, shared etcdv3.Shared) store.Options {
	f := &s.opts
	o := store.Options{
		Settings: f.Store, Log: log.log, Group: log.group, Logger: s.logger, Conditions: s.conditions, Shared: shared, Machine: f.Machine,
		Auth:         store.Auth{Tokens: p.tokens, ClientCertAuth: f.ClientTLS.ClientCertAuth, InitialRootPassword: p.rootPassword},
		Reporting:    store.Reporting{Counted: s.counted, Registry: s.metrics, Guest: !s.env.OwnsProcess, Version: s.env.Version},
		MinRevisions: s.env.MinRevisions,
		CannotGrow:   f.InMemory() || f.Relaxed() || len(f.ListenPeerURLs) == 0 && f.HasFiles(),
		Tracer:       p.tracer,
		GRPC:         []grpc.ServerOption{grpc.Creds(shared.Answers.Credentials(s.counted.Credentials(listen.Credentials())))},
	}
	if s.keeper != nil {
		o.Auth.PlanForUser = s.keeper.PlanForUser
	}
	if f.InMemory() { // no disk can damage such a log
		o.Settings.PatrolInterval = 0
	}
	for _, feature := range f.FeatureGates.Features() {
		o.Reporting.Features = append(o.Reporting.Features, metrics.Feature(feature))
	}
	return o
}

// unshared returns the resources of a store that is the only one in its server.
func (s *setup) unshared() etcdv3.Shared {
	return etcdv3.Shared{Answers: s.env.newBudget(s.opts.AnswerBudgetBytes)}
}

// storage describes the place of a log.
func (s *setup) storage(log store.Log) (o store.Storage, err error) {
	f := &s.opts
	client := selfcheck.ClientOf(f)
	if s.env.OwnsProcess && f.UsesDatabase() && f.BackupDestination().IsSet() {
		client.Restore = []remedy.Step{s.remedies.IntoEmpty()}
	}
	o.Diagnose = func(err error) (string, remedy.Plan) { return diagnose.Database(err, client) }
	o.Restorer = &s.remedies
	o.SnapshotDir = snapshotDirsOf(f, s.logger).choose
	if !f.HasFiles() {
		return o, nil
	}
	if s.tenant == nil { // a host checks the disk once for all its stores
		o.Dirs = []string{restore.Absolute(f.DataDir)}
		if f.WALDir != "" {
			o.Dirs = append(o.Dirs, restore.Absolute(f.WALDir))
		}
	}
	o.Database = restore.Absolute(datadir.Database.In(f.DataDir))
	o.Files = log.(store.Files)
	o.PendingLineage, err = restore.PendingLineage(f.DataDir, s.logger)
	return o, err
}

// loadedStore is a store with its features.
type loadedStore struct {
	store   *store.Store
	backups *backups.Set
	healer  *heal.Attached
	// unload closes the store before setup.Close does.
	unload func()
}

// loadStore attaches the features to a store, and reads its log into memory. The store does not run yet.
func (s *setup) loadStore(ctx context.Context, p prepared, o store.Options) (l loadedStore, err error) {
	if o.Storage, err = s.storage(o.Log); err != nil {
		return l, err
	}
	if err := defragAtStart(ctx, o.Log, s.opts.BootstrapDefragThreshold, s.logger); err != nil {
		return l, err
	}
	l.backups = p.backups
	l.healer = s.attachFeatures(&o, p.backups)
	if l.store, err = store.Load(ctx, o); err != nil {
		return l, err
	}
	l.unload = sync.OnceFunc(l.store.Close)
	s.atClose(infallible(l.unload))
	s.loaded.Store(l.store)
	return l, nil
}

// Store returns the store that the server serves.
func (l *loadedStore) Store() *store.Store { return l.store }

// Backups returns the backups of the store.
func (l *loadedStore) Backups() *backups.Set { return l.backups }

// Healing reports whether the store is still looking for its damage, or for a sound copy.
func (l *loadedStore) Healing() bool { return l.healer.Busy() }

func snapshotDirsOf(o *config.Options, logger *slog.Logger) snapshotDirs {
	dirs := snapshotDirs{given: o.SnapshotDir, logger: logger}
	if o.HasFiles() {
		dirs.member = datadir.MemberDir(o.DataDir)
	}
	return dirs
}

// snapshotDirs has the candidates for the directory in which snapshots are made.
type snapshotDirs struct {
	given  string // --snapshot-dir
	member string // the member directory; empty if the store has no local files
	logger *slog.Logger
}

// choose returns the directory for snapshots. It uses --snapshot-dir if that is set. The default is the store's directory,
// or the system's temporary directory if the store has no local files. Other servers may share a parent directory, so the
// server uses its own subdirectory there.
func (d snapshotDirs) choose(own string) string {
	if d.given != "" {
		dir := filepath.Join(d.given, own)
		err := trySnapshotDir(dir)
		if err == nil {
			return dir
		}
		// The default directory is better than making no snapshots.
		d.logger.Warn("snapshots cannot be made in --snapshot-dir; the default directory is used", "error", err)
	}
	if d.member != "" {
		return d.member
	}
	return filepath.Join(os.TempDir(), own)
}

// trySnapshotDir creates dir, and checks that a snapshot's work directory can be made in it.
func trySnapshotDir(dir string) error {
	if err := disk.MkdirAllSynced(dir); err != nil {
		return err
	}
	work, err := os.MkdirTemp(dir, "snapshot-")
	if err != nil {
		return err
	}
	return os.Remove(work)
}

// defragAtStart defragments at startup if the unused space reaches --bootstrap-defrag-threshold-megabytes. Log messages match etcd's.
func defragAtStart(ctx context.Context, log store.Log, megabytes uint, logger *slog.Logger) error {
	threshold := int64(megabytes) << 20
	if threshold == 0 {
		return nil
	}
	size, inUse, err := log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	sizes := []any{"current-db-size-bytes", size, "current-db-size-in-use-bytes", inUse, "bootstrap-defrag-threshold-bytes", threshold}
	if size-inUse < threshold {
		logger.Info("Skipping defragmentation", sizes...)
		return nil
	}
	logger.Info("defragmenting", sizes...)
	if err := log.Defragment(ctx); err != nil {
		return err
	}
	after, inUse, err := log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	logger.Info("finished defragmenting directory", "current-db-size-bytes-diff", after-size, "current-db-size-bytes", after, "current-db-size-in-use-bytes", inUse)
	return nil
}

// The default budget is a part of the memory limit. An answer needs up to four times its size: its values are read and then encoded,
// and the garbage collector lets the heap double.
const (
	budgetPart      = 8
	guestBudgetPart = 16 // an embedded server leaves most of the memory to its program
	minBudget       = 16 << 20
	maxBudget       = 256 << 20
)

// newBudget returns the budget for answers, or nil if it is turned off. size is --answer-budget-bytes.
func (e Environment) newBudget(size int64) *budget.Budget {
	switch {
	case size < 0:
		return nil
	case size == 0:
		size = e.defaultBudget(machine.AvailableMemory())
	}
	return budget.New(budget.Options{Bytes: size, Logger: e.Logger})
}

func (e Environment) defaultBudget(memory int64) int64 {
	size := memory / guestBudgetPart
	if e.OwnsProcess {
		size = memory / budgetPart
	}
	return min(max(size, minBudget), maxBudget)
}
