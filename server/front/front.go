// Package front brings clients to a store. It opens the sockets that the flags name, sets up TLS, and serves gRPC and HTTP on them.
//
// A [Network] binds the sockets, and a [Front] serves a running store on them. Until the server has a store, a [Waiting] tells the
// probes of Kubernetes and systemd why. The protocols themselves are in the packages listen, httpapi and etcdv3.
package front

import (
	"context"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/httpapi"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/serverinfo"
	"github.com/keelson-io/keelson/server/store"
)

// Front implements store.Front. Its exported fields must be set before Run. Only the first three are required.
type Front struct {
	Network  Network
	Store    *store.Store
	Registry *prometheus.Registry
	// Endpoints are the sockets to serve. A store of a host has none, and gets its connections through Clients.
	Endpoints Endpoints
	// Waiting is told when the store is ready. It is nil for a store of a host.
	Waiting *Waiting
	// OwnsProcess lets the debug pages and the bug report describe the whole process.
	OwnsProcess bool
	// Evidence is what the server can show about itself, beyond what its store knows.
	Evidence store.Offer

	// Attach sets these fields.
	gateway *httpapi.Gateway
	clients *listen.Server // serves gRPC

	accepting atomic.Bool // set once the store admits clients
}

// Run runs the store behind this front.
func (f *Front) Run(ctx context.Context) error {
	defer func() {
		if f.gateway != nil {
			f.gateway.Close()
		}
	}()
	return f.Store.Run(ctx, f)
}

// Offer implements store.Front. It adds the service for "keelson status --report" to the evidence.
func (f *Front) Offer() store.Offer {
	flags := func() map[string]any {
		all := map[string]any{}
		for _, s := range f.Network.Flags.Settings() {
			all[s.Flag] = s.Value
		}
		return all
	}
	report := &serverinfo.BugReportService{Flags: flags, Metrics: f.Registry, Hosted: f.share() != nil, OwnsProcess: f.OwnsProcess}
	offer := f.Evidence
	offer.Register = func(g *grpc.Server) { bugreportpb.RegisterBugReportServer(g, report) }
	if f.Waiting != nil && f.Waiting.begun {
		offer.Metrics = waitingGauge(0)
	}
	return offer
}

// share returns the store's part of a host, or nil.
func (f *Front) share() *budget.Share { return f.Store.Options().Shared.Share }

// Attach implements store.Front.
func (f *Front) Attach(g *grpc.Server) (tasks []store.Task, err error) {
	flags := f.Network.Flags
	if f.gateway, err = httpapi.NewGateway(flags.RequestLimit(), etcdv3.MaxElements(flags.TxnLimit()), f.Dial); err != nil {
		return nil, err
	}
	web, err := httpapi.New(f.webOptions())
	if err != nil {
		return nil, err
	}
	if f.share() != nil {
		return []store.Task{f.serveClients(endpoint{grpc: true, http: true}, g, web)}, nil
	}
	for _, e := range f.Endpoints {
		if e.name == metricsEndpoint {
			tasks = append(tasks, f.serveMetrics(e, web))
		} else {
			tasks = append(tasks, f.serveClients(e, g, web))
		}
	}
	return tasks, nil
}

func (f *Front) webOptions() httpapi.Options {
	flags := f.Network.Flags
	o := httpapi.Options{
		Health: f.Store, Versions: store.Versions{}, Metrics: f.Registry, Answers: f.Store.Options().Shared.Answers,
		CORS: flags.CORS, HostWhitelist: flags.HostWhitelist,
		Pprof:                 flags.Pprof(),
		RejectCertificateName: func() bool { return flags.ClientTLS.ClientCertAuth && f.Store.Data.Index().AuthEnabled() },
		Log:                   f.Network.Logger,
		CommandLine:           []string{}, // an embedded server cannot know which of its host's arguments are secrets
	}
	if f.OwnsProcess {
		o.CommandLine = config.ShownArguments(os.Args)
	}
	if flags.EnableGRPCGateway {
		o.Gateway = f.gateway
	}
	// The metrics by prefix show the names of keys. So they are served only to those who could also read keys. A web page can reach an
	// unprotected client URL, but without the gateway it can read no key.
	clients := protectionOf(flags.ClientTLS, flags.ListenClientURLs)
	if flags.EnableGRPCGateway || clients > thisMachine {
		o.ClientPage = f.Store.Prefixes.ForClients(f.Registry)
	}
	if protectionOf(flags.ClientTLS, flags.ListenMetricsURLs) >= clients {
		o.MetricsPage = o.ClientPage
	}
	return o
}

func (f *Front) serveMetrics(e endpoint, web *httpapi.API) store.Task {
	if e.probes != nil {
		return e.probes.forwardTo(web.Metrics())
	}
	o := f.Network.serverOptions()
	o.Listeners = e.listeners
	o.HTTP = web.Metrics()
	return listen.NewServer(o).Run
}

func (f *Front) serveClients(e endpoint, g *grpc.Server, web *httpapi.API) store.Task {
	o := f.Network.serverOptions()
	o.Listeners = e.listeners
	if e.grpc {
		o.GRPC = g
	}
	if e.http {
		o.HTTP = web.Client()
	}
	if share := f.share(); share != nil {
		o.Share = share
		o.HTTP = guardPages(o.HTTP, share)
	}
	s := listen.NewServer(o)
	if e.grpc {
		f.clients = s
	}
	return func(ctx context.Context) error {
		if !f.Store.AwaitAdmission(ctx) {
			return nil
		}
		f.accepting.Store(true)
		return s.Run(ctx)
	}
}

// guardPages is for a store of a host. It hides the pages that describe the whole process. Like a call,
// a request is refused while the store's share is full.
func guardPages(next http.Handler, share *budget.Share) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case strings.HasPrefix(r.URL.Path, "/debug/"):
			http.NotFound(w, r)
		case share.Full():
			http.Error(w, "keelson: this store has too many open requests on this host", http.StatusTooManyRequests)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

// Dial implements store.Front.
func (f *Front) Dial(ctx context.Context) (net.Conn, error) { return f.clients.Dial(ctx) }

// Clients returns the server that takes the connections for gRPC. It is set once the store is ready.
func (f *Front) Clients() *listen.Server { return f.clients }

// Accepting reports whether the store admits clients.
func (f *Front) Accepting() bool { return f.accepting.Load() }

// AtLimit reports whether the server has as many connections as it can take.
func (f *Front) AtLimit() bool { return f.Accepting() && f.clients.AtLimit() }

// Ready implements store.Front. The messages are etcd's, because scripts wait for them.
func (f *Front) Ready() {
	if f.Waiting == nil {
		return
	}
	flags, logger := f.Network.Flags, f.Network.Logger
	logger.Info("ready to serve client requests", "addresses", flags.ListenClientURLs.Strings())
	for _, u := range slices.Concat(flags.ListenClientURLs, flags.ListenClientHTTPURLs) {
		how := "insecurely; this is strongly discouraged!"
		if Secure(u) {
			how = "securely"
		}
		logger.Info("serving client traffic "+how, "address", u.Host+u.Path)
	}
	f.Waiting.ready(logger)
}
