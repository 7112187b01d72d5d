package process

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/listen"
)

// probeServer serves the metrics URLs of a server that may wait for long before it has a store. It keeps the sockets until it is closed, and
// only its handler changes. So no probe is refused when a store starts or stops. It may outlive one store, and serve the next.
type probeServer struct {
	listeners []*listen.Listener
	waiting   http.Handler
	stop      context.CancelFunc
	stopped   chan struct{}
	err       error // set before stopped is closed

	// conditions are those of the present Process.
	conditions atomic.Pointer[condition.List]

	mu      sync.Mutex
	reason  string
	running http.Handler // the handler of the running store, or nil
}

// probeSettings configures a probeServer.
type probeSettings struct {
	sockets socketSettings
	server  listen.ServerOptions
	// autoTLSDir is the data directory, if --auto-tls may write into it.
	autoTLSDir string
}

// startProbeServer binds the metrics URLs, and serves them until close is called.
func startProbeServer(ctx context.Context, settings probeSettings, conditions *condition.List) (*probeServer, error) {
	if settings.autoTLSDir != "" { // refuse a foreign directory before --auto-tls writes into it
		if err := datadir.CheckForeign(settings.autoTLSDir); err != nil {
			return nil, err
		}
	}
	listeners, err := settings.sockets.bindMetrics(ctx)
	if err != nil {
		return nil, err
	}
	s := &probeServer{listeners: listeners, reason: "the server is starting", stopped: make(chan struct{})}
	s.conditions.Store(conditions)
	s.waiting = s.routes()
	o := settings.server
	o.Listeners = listeners
	o.HTTP = s
	ctx, s.stop = context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		defer close(s.stopped)
		s.err = listen.NewServer(o).Run(ctx)
	}()
	return s, nil
}

func (s *probeServer) setReason(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reason = reason
}

// forwardTo passes all requests to a store's handler. The task takes that back when the store stops serving.
func (s *probeServer) forwardTo(running http.Handler) store.Task {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running = running
	return func(ctx context.Context) (err error) {
		select {
		case <-ctx.Done():
		case <-s.stopped:
			err = s.err
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		s.running = nil
		s.reason = "the server has stopped serving"
		return err
	}
}

// close closes the sockets.
func (s *probeServer) close() {
	s.stop()
	<-s.stopped
}

func (s *probeServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	h := s.running
	s.mu.Unlock()
	if h == nil {
		h = s.waiting
	}
	h.ServeHTTP(w, r)
}

// routes returns the handler of a server that waits. The answers have the formats of package httpapi. Failed probes are not logged.
func (s *probeServer) routes() http.Handler {
	reason := func() string {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.reason
	}
	live := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "ok\n") }
	unready := func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "[-]waiting failed: "+reason()+"\n", http.StatusServiceUnavailable)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", live)
	mux.HandleFunc("GET /livez/serializable_read", live)
	mux.HandleFunc("GET /readyz", unready)
	mux.HandleFunc("GET /readyz/{check}", unready)
	mux.HandleFunc("GET /health", func(w http.ResponseWriter, _ *http.Request) {
		body, _ := json.Marshal(map[string]string{"health": "false", "reason": reason()})
		http.Error(w, string(body), http.StatusServiceUnavailable)
	})
	registry := prometheus.NewRegistry()
	registry.MustRegister(waitingGauge(1), prometheus.CollectorFunc(func(out chan<- prometheus.Metric) { s.conditions.Load().Collect(out) }))
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	return mux
}

func waitingGauge(value float64) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "keelson_waiting", Help: "1 while the server is waiting and cannot serve clients, for example before it has joined a cluster. /readyz gives the reason.",
	}, func() float64 { return value })
}
