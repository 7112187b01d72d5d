package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/host/fair"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/sqllog"
)

// Hosting has what the stores of "keelson host" share: the flags, the sockets, the memory and the processor. It opens each HostedStore.
type Hosting struct {
	opts    config.Options
	host    Host
	clients endpoints // set by Listen
	shared  store.Shared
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
	// noWorkerPool is a value of store.Shared.Workers.
	noWorkerPool = -1
)

// NewHosting returns a Hosting that holds no resources. On Postgres, a datastore.Pool must serve host.Database.
func NewHosting(opts config.Options, host Host) *Hosting {
	memory := memlimit.Available()
	shared := store.Shared{
		Cache:     sqllog.NewCache(int(min(max(memory/cachePart, minCache), maxCache))),
		Answers:   host.newBudget(opts.AnswerBudgetBytes),
		Workers:   noWorkerPool,
		Hashing:   make(chan struct{}, max(runtime.GOMAXPROCS(0)/hashingPart, 1)),
		Snapshots: make(chan struct{}, hostSnapshots),
	}
	return &Hosting{opts: opts, host: host, shared: shared, healing: make(chan struct{}, 1), Memory: memory, Room: min(max(memory/roomPart, minRoom), maxRoom)}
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
func (h *Hosting) Ready() { notifySupervisor(h.host.Logger) }

// Listen binds the client URLs, and the metrics URLs. The callback completes the settings of TLS for the clients. The caller must close
// the listeners, and must call Listen before Open.
func (h *Hosting) Listen(ctx context.Context, complete func(*listen.TLSOptions)) (clients, metrics []*listen.Listener, err error) {
	s := socketSettingsOf(&h.opts, h.host.Logger)
	o, err := s.clientTLS.options(config.TLS{CertFile: h.opts.ClientTLS.CertFile, KeyFile: h.opts.ClientTLS.KeyFile})
	if err != nil {
		return nil, nil, err
	}
	complete(&o)
	if ca := h.opts.ClientTLS.TrustedCAFile; o.Verify != nil && readCertificates(ca) != nil {
		o.TrustedCAFile = ca // only to judge a renewal: Verify replaces the checks of clients
	}
	tls, err := listen.NewTLS(o)
	if err != nil {
		return nil, nil, fmt.Errorf("read the files for --cert-file and --key-file: %w", err)
	}
	if clients, err = s.awaitListen(ctx, clientEndpoint, s.clientURLs, tls); err != nil {
		return nil, nil, err
	}
	h.clients.add(endpoint{name: clientEndpoint, listeners: clients, grpc: true})

	// The metrics name all stores. So over TLS they are for the administrators, not for the customers. An administrator needs only
	// the certificate that opens the admin service.
	s.metricsTLS.files.TrustedCAFile = h.opts.AdminCAFile
	s.metricsTLS.files.ClientCertAuth = false
	s.metricsTLS.checkClientSAN = false
	if metrics, err = s.bindMetrics(ctx); err != nil {
		return nil, nil, errors.Join(err, h.clients.close())
	}
	return clients, metrics, nil
}

// AdminSocket returns the path of a host's admin socket.
func AdminSocket(o config.Options) string {
	return cmp.Or(o.AdminSocket, filepath.Join(o.DataDir, datadir.AdminSocket))
}

// AdminFlag returns the flag that leads keelson store to a host.
func AdminFlag(o config.Options) string { return "--admin-socket=" + restore.Absolute(AdminSocket(o)) }

// CertificateCheck returns the check of the host's own certificate and authorities.
func (h *Hosting) CertificateCheck() condition.Check {
	files := certificateFiles{authorities: []string{h.opts.AdminCAFile}, reload: func() error { return h.clients.checkTLS() }}
	files.add(h.opts.ClientTLS, h.opts.ListenClientURLs)
	return files.check
}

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
