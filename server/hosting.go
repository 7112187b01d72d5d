package server

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"path/filepath"
	"runtime"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Hosting has what the stores of "keelson host" share: the flags, the sockets, the memory and the processor. It opens each HostedStore.
type Hosting struct {
	opts    config.Options
	env     Environment
	clients front.Endpoints // set by Listen
	shared  etcdv3.Shared
	cache   *sqllog.Cache
	healing chan struct{} // a semaphore: one store at a time searches its backup
	// Governor shares out the processor. The caller must run it.
	Governor budget.Governor
	// Memory is what the process may use, in bytes. Room is what the open requests of one store may take of it.
	Memory, Room int64
}

const (
	// The shared cache of values is a part of the memory limit.
	cachePart          = 16
	minCache, maxCache = 16 << 20, 256 << 20
	// Hosting.Room is a part of the memory limit.
	roomPart         = 16
	minRoom, maxRoom = 32 << 20, 1 << 30
	// hostSnapshots is how many snapshots a host makes at a time.
	hostSnapshots = 4
	// Hashing of passwords may take a part of the processors.
	hashingPart = 2
)

// NewHosting returns a Hosting that holds no resources. On Postgres, a datastore.Pool must serve env.Database.
func NewHosting(opts config.Options, env Environment) *Hosting {
	memory := machine.AvailableMemory()
	return &Hosting{
		opts: opts, env: env,
		shared: etcdv3.Shared{
			Answers:       env.newBudget(opts.AnswerBudgetBytes),
			HashingSlots:  make(chan struct{}, max(runtime.GOMAXPROCS(0)/hashingPart, 1)),
			SnapshotSlots: make(chan struct{}, hostSnapshots),
		},
		cache:   sqllog.NewCache(int(min(max(memory/cachePart, minCache), maxCache))),
		healing: make(chan struct{}, 1),
		Memory:  memory,
		Room:    min(max(memory/roomPart, minRoom), maxRoom),
	}
}

// PrepareHost refuses the options that would make every store fail. It returns the secret keys of --backup-identity-file.
func PrepareHost(opts config.Options, env Environment) ([]age.Identity, error) {
	p, err := (&setup{opts: opts, env: env, logger: env.Logger}).readForHost()
	return p.keys, err
}

// Tune manages the memory of the process until ctx ends.
func (h *Hosting) Tune(ctx context.Context) { machine.ManageMemory(ctx) }

// Ready tells systemd that the host serves.
func (h *Hosting) Ready() { front.NotifySystemd(h.env.Logger) }

// Listen binds the client URLs, and the metrics URLs. The callback completes the settings of TLS for the clients. The caller must close
// the listeners, and must call Listen before Open.
func (h *Hosting) Listen(ctx context.Context, complete func(*listen.TLSOptions)) (clients, metrics []*listen.Listener, err error) {
	h.clients, metrics, err = front.Network{Flags: &h.opts, Logger: h.env.Logger}.BindHost(ctx, complete)
	return h.clients.GRPCListeners(), metrics, err
}

// AdminSocket returns the path of a host's admin socket.
func AdminSocket(o config.Options) string {
	return cmp.Or(o.AdminSocket, filepath.Join(o.DataDir, datadir.AdminSocket))
}

// AdminFlag returns the flag that leads keelson store to a host.
func AdminFlag(o config.Options) string { return "--admin-socket=" + restore.Absolute(AdminSocket(o)) }

// CertificateCheck returns the check of the host's own certificate and CAs. Call Listen first.
func (h *Hosting) CertificateCheck() condition.Check {
	return selfcheck.HostCertificates(&h.opts, h.clients)
}

// ServingProof returns the host's evidence for condition.Serves. Call Listen first.
func (h *Hosting) ServingProof() condition.Proof { return selfcheck.HostServes(&h.opts, h.clients) }

// URLProof returns the test of new connections to the host. Call Listen first.
func (h *Hosting) URLProof() condition.Proof { return selfcheck.HostURLs(&h.opts, h.clients) }

// StoresDir returns the directory that holds the stores' directories.
func StoresDir(o config.Options) string { return filepath.Join(o.DataDir, datadir.Stores) }

// Flags returns the options of one store. A plain server with them serves the same data, and writes the same backup.
func (h *Hosting) Flags(t Tenant) config.Options {
	o := h.opts
	o.HostDir = o.DataDir
	if o.Datastore == "" {
		o.DataDir = filepath.Join(StoresDir(o), t.Location)
	} else {
		o.DatastoreName = t.Location
	}
	o.BackupTo = o.BackupDestination().Sub(t.ID).Setting()
	o.QuotaBackendBytes = cmp.Or(t.Quota, o.QuotaBackendBytes)
	return o
}

// Quota returns a store's --quota-backend-bytes.
func (h *Hosting) Quota(t Tenant) int64 { return h.Flags(t).QuotaBackendBytes }

// DataDir returns a store's --data-dir.
func (h *Hosting) DataDir(t Tenant) string { return h.Flags(t).DataDir }

// The code below reaches the data and the backup of a hosted store that is not loaded.

// BackupStore returns the store's ID in its continuous backup. It depends only on the ID in the catalog. So the store's folder has one
// backup, whatever data the store is given.
func (t Tenant) BackupStore() archive.StoreID {
	sum := sha256.Sum256([]byte(t.ID))
	return archive.StoreID(binary.BigEndian.Uint64(sum[:]) | 1)
}

// RestoreTarget returns the place of a store's data, for a restore.
func (h *Hosting) RestoreTarget(t Tenant) restore.Target {
	o := h.Flags(t)
	return restore.Target{Flags: &o, Database: h.env.Database, Logger: h.env.Logger.With("store", t.Name)}
}

// Backups returns a folder of the host's place for backups, or the whole place for "". It returns nil if the host has no place.
func (h *Hosting) Backups(folder string) (destination.Target, error) {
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
	return backups.DiskCheck(&o)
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
		_ = disk.MkdirSynced(dir)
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
