package process

import (
	"cmp"
	"context"
	"path/filepath"
	"runtime"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/fair"
	"github.com/keelson-io/keelson/internal/node/front"
	"github.com/keelson-io/keelson/internal/node/selfcheck"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/sqllog"
)

// Hosting has what the stores of "keelson host" share: the flags, the sockets, the memory and the processor. It opens each HostedStore.
type Hosting struct {
	opts    config.Options
	host    Host
	clients front.Endpoints // set by Listen
	shared  etcdv3.Shared
	cache   *sqllog.Cache
	healing chan struct{} // a semaphore: one store at a time searches its backup
	// Governor shares out the processor. The caller must run it.
	Governor fair.Governor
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

// NewHosting returns a Hosting that holds no resources. On Postgres, a datastore.Pool must serve host.Database.
func NewHosting(opts config.Options, host Host) *Hosting {
	memory := memlimit.Available()
	return &Hosting{
		opts: opts, host: host,
		shared: etcdv3.Shared{
			Answers:       host.newBudget(opts.AnswerBudgetBytes),
			HashingSlots:  make(chan struct{}, max(runtime.GOMAXPROCS(0)/hashingPart, 1)),
			SnapshotSlots: make(chan struct{}, hostSnapshots),
		},
		cache:   sqllog.NewCache(int(min(max(memory/cachePart, minCache), maxCache))),
		healing: make(chan struct{}, 1),
		Memory:  memory,
		Room:    min(max(memory/roomPart, minRoom), maxRoom),
	}
}

// Check refuses the options that would make every store fail.
func (h *Hosting) Check() error {
	if _, err := tokensOf(&h.opts, token.Options{Logger: h.host.Logger}); err != nil {
		return err
	}
	_, err := backups.New(&h.opts, nil)
	return err
}

// Tune manages the memory of the process until ctx ends.
func (h *Hosting) Tune(ctx context.Context) { manageMemory(ctx) }

// Ready tells systemd that the host serves.
func (h *Hosting) Ready() { front.NotifySystemd(h.host.Logger) }

// Listen binds the client URLs, and the metrics URLs. The callback completes the settings of TLS for the clients. The caller must close
// the listeners, and must call Listen before Open.
func (h *Hosting) Listen(ctx context.Context, complete func(*listen.TLSOptions)) (clients, metrics []*listen.Listener, err error) {
	h.clients, metrics, err = front.Network{Flags: &h.opts, Logger: h.host.Logger}.BindHost(ctx, complete)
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

// StoresDir returns the directory that holds the stores' directories.
func StoresDir(o config.Options) string { return filepath.Join(o.DataDir, datadir.Stores) }

// Flags returns the options of one store. A plain server with them serves the same data, and writes the same backup.
func (h *Hosting) Flags(t Tenant) config.Options {
	o := h.opts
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
