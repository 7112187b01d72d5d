// Package host serves many stores on one port. DESIGN.md explains how it keeps them apart, and their data safe.
//
// host.go opens and runs the host. route.go leads a connection to its store, tenant.go loads and unloads the stores, and follow.go takes
// up changes of the catalog. admin.go has what the admin service may ask of a host. The data*.go files give a store other data.
// settings.go picks the flags that the host reads itself.
package host

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/pprof"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/healpb"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/listen"
)

// catalogConnections is how many of --datastore-connections the catalog may use.
const catalogConnections = 1

// Host is one "keelson host".
type Host struct {
	settings settings
	program  server.Environment
	logger   *slog.Logger
	catalog  catalog.Catalog
	database *datastore.Pool // nil without --datastore
	hosting  *server.Hosting
	service  *admin.Service
	backedUp backedUpMarkers
	saver    *catalogSaver // nil without backups
	findings *findings
	board    board
	own      ownState
	// keys are those of --backup-identity-file. replacing is a semaphore.
	keys      []age.Identity
	replacing chan struct{}

	clients, metrics, socket []*listen.Listener
	// admins serves the administrators who come over TLS.
	admins *listen.Server

	// applying is held while new rules are installed. It guards the next two fields.
	applying wait.Mutex
	trust    *trustFiles
	ending   []ending
	// readAt is when the last successful read of the catalog began.
	readAt atomic.Pointer[time.Time]

	// life ends when the host stops. It is set by Run.
	life    context.Context
	running sync.WaitGroup // the tenants
	loading chan struct{}  // a semaphore

	// rules is replaced only while mu is held.
	rules          atomic.Pointer[rules]
	mu             sync.Mutex
	tenants        map[string]*tenant
	failures       map[string]*failure
	lastServed     map[string]servedState    // by location
	pendingBackups map[string]*pendingBackup // by location
	// adminConns has the open connections of administrators.
	adminConns map[*connection]struct{}
}

// Open opens the catalog and binds the sockets. It loads no store. Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, program server.Environment) (*Host, error) {
	h := &Host{
		settings: settingsOf(opts), program: program, logger: program.Logger, loading: make(chan struct{}, maxLoading),
		replacing: make(chan struct{}, maxReplacing),
		tenants:   map[string]*tenant{}, failures: map[string]*failure{}, adminConns: map[*connection]struct{}{},
		lastServed: map[string]servedState{}, pendingBackups: map[string]*pendingBackup{},
	}
	h.board.lists = map[string]*condition.List{}
	h.own.checks = condition.NewList(slog.New(slog.DiscardHandler)) // the board logs
	if err := h.open(ctx, &opts); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	return h, nil
}

func (h *Host) open(ctx context.Context, o *config.Options) (err error) {
	if h.trust, err = readTrust(h.settings.trust); err != nil {
		return err
	}
	if h.keys, err = server.PrepareHost(*o, h.program); err != nil {
		return err
	}
	if err := h.openCatalog(ctx, o); err != nil {
		return err
	}
	h.findings = openFindings(h.settings.dataDir, h.logger)
	h.hosting = server.NewHosting(*o, h.program)
	if err := h.openSaver(); err != nil {
		return err
	}
	if err := h.readCatalog(ctx); err != nil {
		return err
	}
	if err := h.findPendingBackups(); err != nil {
		return err
	}
	h.clients, h.metrics, err = h.hosting.Listen(ctx, func(o *listen.TLSOptions) {
		o.CertificateFor = func(name string) *tls.Certificate { return h.rules.Load().router.ServerCertificate(name) }
		o.Verify = func(state tls.ConnectionState) error {
			_, err := h.rules.Load().route(&state)
			return err
		}
	})
	if err != nil {
		return err
	}
	h.service = admin.New(admin.Options{Catalog: h.catalog, Host: h, Logger: h.logger})
	return h.openSocket(o.Machine)
}

func (h *Host) openCatalog(ctx context.Context, o *config.Options) error {
	if o.Datastore == "" {
		if _, err := os.Stat(datadir.MemberDir(o.DataDir)); err == nil {
			return fmt.Errorf("%s is the data directory of a single store: give the host another --data-dir, and move that store in with keelson migrate", o.DataDir)
		}
		if err := disk.MkdirAllSynced(h.settings.storesDir); err != nil {
			return fmt.Errorf("make the data directory: %w", err)
		}
		var err error
		h.catalog, err = catalog.OpenDir(o.DataDir)
		return err
	}
	return datastore.AwaitDatabase(ctx, h.logger, func() (err error) {
		if h.database == nil {
			if h.database, err = datastore.OpenPool(ctx, o, int(o.DatastoreConnections)-catalogConnections, h.logger); err != nil {
				return err
			}
			h.database.Serve(&h.program.Database)
		}
		h.catalog, err = catalog.OpenPostgres(ctx, h.database.Tuning().ConnConfig, o.DatastoreName+"_host")
		return err
	})
}

// openSocket binds the admin socket, for this user alone.
func (h *Host) openSocket(on machine.Machine) (err error) {
	path := h.settings.adminSocket
	if err := disk.MkdirAllSynced(filepath.Dir(path)); err != nil {
		return fmt.Errorf("--admin-socket: %w", err)
	}
	if h.socket, err = listen.Open([]url.URL{{Scheme: "unix", Path: path}}, listen.Options{Private: true, Machine: on}); err != nil {
		return fmt.Errorf("--admin-socket: %w", err)
	}
	return nil
}

// Run serves until ctx ends or a socket fails. It then unloads all stores.
func (h *Host) Run(ctx context.Context) error {
	// The database must outlive the stores, which write while they stop.
	base, stopBase := context.WithCancel(context.WithoutCancel(ctx))
	var background sync.WaitGroup
	defer background.Wait()
	defer stopBase()
	if h.database != nil {
		background.Go(func() { _ = h.database.Run(base) })
	}
	if h.program.OwnsProcess {
		background.Go(func() { h.hosting.Tune(base) })
	}
	background.Go(func() { h.hosting.Governor.Run(base) })
	background.Go(func() { h.guardMemory(base) })
	web, err := h.webHandler()
	if err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	h.life = ctx
	go h.hosting.KeepBackupDir(ctx)
	g.Go(h.watchItself(ctx))
	h.admins = h.adminServer(nil)
	for _, s := range []*listen.Server{
		h.admins, h.adminServer(h.socket),
		listen.NewServer(listen.ServerOptions{Listeners: h.clients, Name: "client", Log: h.logger, Route: h.route}),
		listen.NewServer(listen.ServerOptions{Listeners: h.metrics, Name: "metrics", Log: h.logger, HTTP: web}),
	} {
		g.Go(func() error { return s.Run(ctx) })
	}
	g.Go(func() error { return h.follow(ctx) })
	g.Go(func() error { return h.sweep(ctx) })
	g.Go(func() error { return h.watchForLostWrites(ctx) })
	g.Go(func() error { return h.watchConditions(ctx) })
	g.Go(func() error { return h.recheckFindings(ctx) })
	if h.settings.backup.continuous != 0 {
		g.Go(func() error { return h.finishPendingBackups(ctx) })
		g.Go(func() error { return h.keepMarking(ctx) })
	}
	if h.saver != nil {
		g.Go(func() error { return h.saveCatalog(ctx) })
	}
	defer h.hosting.ShowServerInfo()()
	h.logger.Info("ready to serve client requests", "addresses", h.settings.clientURLs, "admin_socket", h.settings.adminSocket,
		"stores", len(h.rules.Load().listing.Stores))
	if h.program.OwnsProcess {
		h.hosting.Ready()
	}
	err = g.Wait()
	h.awaitTenants()
	h.findings.save()
	return err
}

// minAdminPing is the shortest time that is allowed between an administrator's pings.
const minAdminPing = time.Second

func (h *Host) adminServer(listeners []*listen.Listener) *listen.Server {
	g := grpc.NewServer(grpc.Creds(listen.Credentials()), grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minAdminPing}),
		grpc.MaxRecvMsgSize(math.MaxInt32)) // an offered value is as large as its store allows
	healpb.RegisterHealServer(g, healService{host: h})
	adminpb.RegisterStoresServer(g, storesService{h.service, h})
	adminpb.RegisterStoreDataServer(g, dataService{Host: h})
	return listen.NewServer(listen.ServerOptions{Listeners: listeners, Name: "admin", Log: h.logger, GRPC: g})
}

// stopTime is how long a stopping host waits for its stores. Each has ended its requests, and uploads the rest of its backup.
const stopTime = time.Minute

func (h *Host) awaitTenants() {
	done := make(chan struct{})
	go func() {
		h.running.Wait()
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(stopTime):
		h.logger.Error("some stores have not stopped; their acknowledged writes are safe")
	}
}

// Close closes the sockets, the catalog and the database. Run must have returned.
func (h *Host) Close() (err error) {
	for _, all := range [][]*listen.Listener{h.clients, h.metrics, h.socket} {
		for _, l := range all {
			err = errors.Join(err, l.Close())
		}
	}
	if h.catalog != nil {
		err = errors.Join(err, h.catalog.Close())
	}
	if h.database != nil {
		err = errors.Join(err, h.database.Close())
	}
	return err
}

// webHandler serves --listen-metrics-urls. It describes the host. A client finds its own store's pages on the client URLs.
func (h *Host) webHandler() (http.Handler, error) {
	registry := prometheus.NewRegistry()
	for _, c := range []prometheus.Collector{
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), h.service.Collector(),
	} {
		if err := registry.Register(c); err != nil {
			return nil, fmt.Errorf("register metrics: %w", err)
		}
	}
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if h.outOfDate() {
			http.Error(w, "[-]catalog failed: the host's log has the reason", http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	})
	if h.settings.pprof {
		mux.HandleFunc("/debug/pprof/", pprof.Index)
		mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
		mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	}
	return mux, nil
}

const (
	// A store may log linesPerPeriod lines of each level in a logPeriod.
	linesPerPeriod = 300
	logPeriod      = time.Minute
	// maxLogText limits a text in a line. A slow request is logged with its keys.
	maxLogText = 4 << 10
)

// rateLimited returns a logger for one store, whose clients must not fill the host's log. A log with debug lines has no limits.
func rateLimited(l *slog.Logger) *slog.Logger {
	if l.Enabled(context.Background(), slog.LevelDebug) {
		return l
	}
	return slog.New(rateLimitedHandler{l.Handler(), &logLimits{levels: map[slog.Level]logLimit{}}})
}

type rateLimitedHandler struct {
	slog.Handler
	logLimits *logLimits
}

type logLimits struct {
	mu     sync.Mutex
	levels map[slog.Level]logLimit
}

type logLimit struct {
	since        time.Time
	used, missed int
}

// take reports whether a line may be logged, and how many were left out before it.
func (r *logLimits) take(level slog.Level, now time.Time) (missed int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	own := r.levels[level]
	if now.Sub(own.since) >= logPeriod {
		missed = own.missed
		own = logLimit{since: now}
	}
	if ok = own.used < linesPerPeriod; ok {
		own.used++
	} else {
		own.missed++
	}
	r.levels[level] = own
	return missed, ok
}

func (h rateLimitedHandler) Handle(ctx context.Context, r slog.Record) error {
	missed, ok := h.logLimits.take(r.Level, r.Time)
	if !ok {
		return nil
	}
	short := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for a := range r.Attrs {
		if a.Value.Kind() == slog.KindString && len(a.Value.String()) > maxLogText {
			a.Value = slog.StringValue(a.Value.String()[:maxLogText] + "...")
		}
		short.AddAttrs(a)
	}
	if missed > 0 {
		short.AddAttrs(slog.Int("not-logged-before", missed))
	}
	return h.Handler.Handle(ctx, short)
}

func (h rateLimitedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return rateLimitedHandler{h.Handler.WithAttrs(attrs), h.logLimits}
}

func (h rateLimitedHandler) WithGroup(name string) slog.Handler {
	return rateLimitedHandler{h.Handler.WithGroup(name), h.logLimits}
}
