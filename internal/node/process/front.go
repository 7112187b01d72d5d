package process

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/server/httpapi"
	"github.com/keelson-io/keelson/server/listen"
)

// front implements store.Front. It serves a running store on endpoints.
type front struct {
	store          *store.Store
	metrics        *prometheus.Registry
	server         listen.ServerOptions // for each endpoint
	web            httpapi.Options      // without the gateway
	enableGateway  bool
	openToBrowsers bool // a web page can reach a client URL
	guardedMetrics bool // the metrics URLs are as protected as the client URLs
	limits         store.Limits
	bugReport      bugreportpb.BugReportServer

	// The role sets these fields. Only the first is required.
	endpoints endpoints
	mayWait   bool                            // the metrics have keelson_waiting
	wrapPages func(http.Handler) http.Handler // for the clients' HTTP requests
	onReady   func()

	// Attach sets these fields.
	gateway *httpapi.Gateway
	clients *listen.Server // serves gRPC

	accepting atomic.Bool // set once the store admits clients
}

// run runs the store behind this front.
func (f *front) run(ctx context.Context) error {
	defer func() {
		if f.gateway != nil {
			f.gateway.Close()
		}
	}()
	return f.store.Run(ctx, f)
}

func (f *front) Attach(g *grpc.Server) (tasks []store.Task, err error) {
	bugreportpb.RegisterBugReportServer(g, f.bugReport)
	if f.mayWait {
		if err := f.metrics.Register(waitingGauge(0)); err != nil {
			return nil, fmt.Errorf("register metrics: %w", err)
		}
	}
	if f.gateway, err = httpapi.NewGateway(f.limits.MaxRequestBytes, f.limits.MaxElements(), f.Dial); err != nil {
		return nil, err
	}
	if f.enableGateway {
		f.web.Gateway = f.gateway
	}
	if f.enableGateway || !f.openToBrowsers { // otherwise a web page could read the prefixes, although it can read no key
		f.web.ClientPage = f.store.Prefixes.ForClients(f.metrics)
	}
	if f.guardedMetrics {
		f.web.MetricsPage = f.web.ClientPage
	}
	web, err := httpapi.New(f.web)
	if err != nil {
		return nil, err
	}
	for _, e := range f.endpoints {
		if e.name == metricsEndpoint {
			tasks = append(tasks, f.serveMetrics(e, web))
		} else {
			tasks = append(tasks, f.serveClients(e, g, web))
		}
	}
	return tasks, nil
}

func (f *front) serveMetrics(e endpoint, web *httpapi.API) store.Task {
	if e.probes != nil {
		return e.probes.forwardTo(web.Metrics())
	}
	o := f.server
	o.Listeners = e.listeners
	o.HTTP = web.Metrics()
	return listen.NewServer(o).Run
}

func (f *front) serveClients(e endpoint, g *grpc.Server, web *httpapi.API) store.Task {
	o := f.server
	o.Listeners = e.listeners
	if e.grpc {
		o.GRPC = g
	}
	if e.http {
		o.HTTP = web.Client()
		if f.wrapPages != nil {
			o.HTTP = f.wrapPages(o.HTTP)
		}
	}
	s := listen.NewServer(o)
	if e.grpc {
		f.clients = s
	}
	return func(ctx context.Context) error {
		if !f.store.AwaitAdmission(ctx) {
			return nil
		}
		f.accepting.Store(true)
		return s.Run(ctx)
	}
}

func (f *front) Dial(ctx context.Context) (net.Conn, error) { return f.clients.Dial(ctx) }

func (f *front) Ready() {
	if f.onReady != nil {
		f.onReady()
	}
}
