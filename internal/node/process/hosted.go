package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/fair"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/sqllog"
)

// Hosting opens the stores of "keelson host". Each is a Process without sockets, which gets its connections from the host.
type Hosting struct {
	// own has the host's options. It is never prepared, and has no store.
	own    *Process
	shared store.Shared
	// Governor shares out the processor. The caller must run it.
	Governor fair.Governor
	// Memory is what the process may use, in bytes. Room is what the open requests of one store may take of it.
	Memory, Room int64
}

// ErrIdle is a cause for the end of the context of Process.Run. It says that the store is unloaded because it has no clients.
// Its leases then run on.
var ErrIdle = store.ErrIdle

// Tenant is what one store of a host has of its own.
type Tenant struct {
	// Name is for the log. ID and Location are those of the catalog.
	Name, ID, Location string
	// Quota replaces --quota-backend-bytes, unless it is 0.
	Quota int64
	// Seen is what the host has served from this location earlier. Optional.
	Seen loss.Seen
	// New allows Open to create the data.
	New bool
	// Dormant is store.Options.Dormant.
	Dormant bool
	// Logger replaces the host's logger. Optional.
	Logger *slog.Logger
	// Intercept wraps each unary call. Optional.
	Intercept []grpc.UnaryServerInterceptor
}

const (
	// The shared cache of values is a part of the memory limit.
	cachePart          = 16
	minCache, maxCache = 16 << 20, 256 << 20
	// Hosting.Room is a part of the memory limit.
	roomPart         = 16
	minRoom, maxRoom = 32 << 20, 1 << 30
	// hostedReadBuffer replaces gRPC's 32 KiB for each connection. A host has thousands of idle ones, and TLS has a buffer of its own.
	hostedReadBuffer = 2 << 10
	// hostSnapshots is how many snapshots a host makes at a time.
	hostSnapshots = 4
)

// NewHosting returns a Hosting that holds no resources. On Postgres, host.Postgres.Database must be set.
func NewHosting(opts config.Options, host Host) *Hosting {
	own := newProcess(opts, host, nil)
	own.ofHost = true
	memory := memoryLimit(debug.SetMemoryLimit(-1), os.DirFS("/"))
	return &Hosting{own: own, Memory: memory, Room: min(max(memory/roomPart, minRoom), maxRoom), shared: store.Shared{
		Cache: sqllog.NewCache(int(min(max(memory/cachePart, minCache), maxCache))), Answers: own.newBudget(), Workers: -1,
		Hashing: make(chan struct{}, max(runtime.GOMAXPROCS(0)/2, 1)), Snapshots: make(chan struct{}, hostSnapshots),
	}}
}

// Check refuses the options that would make every store fail.
func (h *Hosting) Check() error {
	p := h.own
	if _, err := p.newTokens(); err != nil {
		return err
	}
	if _, err := p.continuousOptions(); err != nil {
		return err
	}
	return p.openBackups()
}

// Tune manages the memory of the process until ctx ends.
func (h *Hosting) Tune(ctx context.Context) { manageMemory(ctx) }

// Ready tells systemd that the host serves.
func (h *Hosting) Ready() { notifySupervisor(h.own.logger) }

// Listen binds the client URLs, and the metrics URLs. The callback completes the settings of TLS for the clients. The caller must close
// the listeners, and must call Listen before Open.
func (h *Hosting) Listen(ctx context.Context, complete func(*listen.TLSOptions)) (clients, metrics []*listen.Listener, err error) {
	p := h.own
	o, err := p.tlsOptions(config.TLS{CertFile: p.opts.ClientTLS.CertFile, KeyFile: p.opts.ClientTLS.KeyFile})
	if err != nil {
		return nil, nil, err
	}
	complete(&o)
	tls, err := listen.NewTLS(o)
	if err != nil {
		return nil, nil, fmt.Errorf("read the files for --cert-file and --key-file: %w", err)
	}
	if err := p.open(ctx, endpoint{name: "client", grpc: true}, p.opts.ListenClientURLs, tls); err != nil {
		return nil, nil, err
	}
	clients = p.endpoints[0].listeners
	if len(p.opts.ListenMetricsURLs) == 0 {
		return clients, nil, nil
	}
	// The metrics name all stores. So over TLS they are for the administrators, not for the customers.
	p.opts.ClientTLS.TrustedCAFile, p.opts.ClientTLS.ClientCertAuth = p.opts.AdminCAFile, false
	e, err := p.bindMetrics(ctx)
	if err != nil {
		return nil, nil, errors.Join(err, p.Close())
	}
	return clients, e.listeners, nil
}

// StoresDir returns the directory that holds the stores' directories.
func StoresDir(o config.Options) string { return filepath.Join(o.DataDir, "stores") }

// Flags returns the options of one store. A plain server with them serves the same data, and writes the same backup.
func (h *Hosting) Flags(t Tenant) config.Options {
	o := h.own.given
	if o.Datastore == "" {
		o.DataDir = filepath.Join(StoresDir(o), t.Location)
	} else {
		o.DatastoreName = t.Location
	}
	if o.BackupDir != "" {
		o.BackupDir = filepath.Join(o.BackupDir, t.ID)
	}
	if o.BackupS3Bucket != "" {
		o.BackupS3Prefix = path.Join(o.BackupS3Prefix, t.ID)
	}
	o.QuotaBackendBytes = cmp.Or(t.Quota, o.QuotaBackendBytes)
	return o
}

// Open loads a store. Call Run to serve it, and give it connections through Clients. The caller must call Close.
func (h *Hosting) Open(ctx context.Context, t Tenant) (*Process, error) {
	o, host := h.Flags(t), h.own.host
	o.ListenClientURLs, o.ListenMetricsURLs, o.ListenPeerURLs = nil, nil, nil
	o.ClientTLS.ClientCertAuth = true
	host.OwnsProcess, host.Logger, host.Postgres.MustExist = false, cmp.Or(t.Logger, host.Logger).With("store", t.Name), !t.New
	if o.Datastore == "" && !t.New {
		if _, err := os.Stat(datastore.DatabaseIn(o.DataDir)); err != nil {
			return nil, fmt.Errorf("the store's data are missing: %w", err)
		}
	}
	p := newProcess(o, host, nil)
	p.hosting, p.tenant, p.share = h, t, h.Governor.NewShare(h.Room)
	return p.start(ctx)
}

// Clients returns the server that takes the connections of a hosted store. It is set once the store is ready.
func (p *Process) Clients() *listen.Server { return p.clients }

// Share returns a hosted store's part of the processor and the memory.
func (p *Process) Share() *fair.Share { return p.share }

// sharing returns what the store shares with others.
func (p *Process) sharing() *store.Shared {
	if p.hosting != nil {
		shared := p.hosting.shared
		shared.Answers, shared.Share = shared.Answers.Part(p.logger), p.share
		return &shared
	}
	return &store.Shared{Answers: p.newBudget()}
}

// awaitSnapshotSlot waits until the host has room for making a snapshot. The caller must call release, unless there is an error.
func (p *Process) awaitSnapshotSlot(ctx context.Context) (release func(), err error) {
	if p.hosting == nil {
		return func() {}, nil
	}
	select {
	case p.hosting.shared.Snapshots <- struct{}{}:
		return func() { <-p.hosting.shared.Snapshots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// seat returns the sockets that no other server can have bound.
func (p *Process) seat() []net.Addr {
	if p.hosting != nil {
		return p.hosting.own.Sockets()
	}
	return p.Sockets()
}

// hostedPages hides the pages that describe the whole process. Like a call, a request is refused while the store's share is full.
func (p *Process) hostedPages(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case strings.HasPrefix(r.URL.Path, "/debug/"):
			http.NotFound(w, r)
		case p.share.Full():
			http.Error(w, "keelson: this store has too many open requests on this host", http.StatusTooManyRequests)
		default:
			next.ServeHTTP(w, r)
		}
	})
}
