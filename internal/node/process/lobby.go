package process

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/server/listen"
)

// lobby serves the metrics URLs of a server that may wait for long before it has a store. It keeps the sockets until it is closed, and
// only its handler changes. So no probe is refused when a store starts or stops. A lobby may outlive one store, and serve the next.
type lobby struct {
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

// mayWait reports whether the flags can make the server wait without a limit, or a loss of writes has done so.
func (p *Process) mayWait() bool { return p.opts.Peers != "" || p.opts.RestoreIfEmpty || p.refused }

// openLobby begins to answer probes, if the server may wait and has metrics URLs. A lobby that p has inherited stays open.
func (p *Process) openLobby(ctx context.Context) error {
	if p.lobby != nil {
		p.lobby.conditions.Store(p.conditions)
		return nil
	}
	if !p.mayWait() || len(p.opts.ListenMetricsURLs) == 0 {
		return nil
	}
	if p.opts.ClientTLS.AutoTLS && p.hasFiles() { // refuse a foreign directory before --auto-tls writes into it
		if err := datastore.CheckForeign(p.opts.DataDir); err != nil {
			return err
		}
	}
	e, err := p.bindMetrics(ctx)
	if err != nil {
		return err
	}
	l := &lobby{listeners: e.listeners, reason: "the server is starting", stopped: make(chan struct{})}
	l.conditions.Store(p.conditions)
	l.waiting = l.routes()
	o := p.serverOptions(e)
	o.HTTP = l
	ctx, l.stop = context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		defer close(l.stopped)
		l.err = listen.NewServer(o).Run(ctx)
	}()
	p.lobby = l
	return nil
}

// sayWaiting tells the probes and systemd why the server does not serve yet. It does not log. Any goroutine may call it.
//
// With --peers, systemd also hears that the start is over. The server may be a spare, or wait for machines that are started after this
// one. Neither must hold up "systemctl start" or the boot.
func (p *Process) sayWaiting(reason string) {
	reason = strings.Join(strings.Fields(reason), " ") // both formats have one line for it
	if l := p.lobby; l != nil {
		l.mu.Lock()
		l.reason = reason
		l.mu.Unlock()
	}
	if p.host.OwnsProcess {
		state := "STATUS=waiting: " + reason
		if p.opts.Peers != "" {
			state += "\nREADY=1"
		}
		_ = tellSupervisor(state) // notifySupervisor logs a socket that does not work
	}
}

// admit passes all requests to a store's handler. The task takes that back when the store stops serving.
func (l *lobby) admit(running http.Handler) store.Task {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running = running
	return func(ctx context.Context) (err error) {
		select {
		case <-ctx.Done():
		case <-l.stopped:
			err = l.err
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.running, l.reason = nil, "the server has stopped serving"
		return err
	}
}

// close closes the sockets. It accepts a nil lobby.
func (l *lobby) close() {
	if l != nil {
		l.stop()
		<-l.stopped
	}
}

func (l *lobby) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	l.mu.Lock()
	h := l.running
	l.mu.Unlock()
	if h == nil {
		h = l.waiting
	}
	h.ServeHTTP(w, r)
}

// routes returns the handler of a server that waits. The answers have the formats of package httpapi. Failed probes are not logged.
func (l *lobby) routes() http.Handler {
	reason := func() string {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.reason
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
	registry.MustRegister(waitingGauge(1), prometheus.CollectorFunc(func(out chan<- prometheus.Metric) { l.conditions.Load().Collect(out) }))
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	return mux
}

func waitingGauge(value float64) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "keelson_waiting", Help: "1 while the server waits and has no store to serve. /readyz has the reason.",
	}, func() float64 { return value })
}
