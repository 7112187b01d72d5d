package front

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/store"
)

// Waiting tells the probes and systemd why a server does not serve yet.
type Waiting struct {
	// tellsSystemd is set if the server owns its process.
	tellsSystemd bool
	// readyAtOnce is set with --peers: systemd then also hears that the start is over. The server may be a spare, or wait for machines
	// that are started after this one. Neither must hold up "systemctl start" or the boot.
	readyAtOnce bool

	begun  bool                       // the server may wait without a limit
	probes *probeServer               // nil before begin, and without metrics URLs
	reason atomic.Pointer[waitReason] // of the last report of this Process
}

type waitReason struct {
	text   string
	quotes condition.Name // may be empty
	spare  bool
}

// NewWaiting returns a Waiting that holds no resources. Only a server that owns its process may tell systemd.
func NewWaiting(flags *config.Options, ownsProcess bool) *Waiting {
	return &Waiting{tellsSystemd: ownsProcess, readyAtOnce: flags.Peers != ""}
}

// Begin starts to answer probes, if the server has metrics URLs. A later call only replaces the conditions.
func (w *Waiting) Begin(ctx context.Context, n Network, conditions *condition.List) (err error) {
	w.begun = true
	switch {
	case w.probes != nil:
		w.probes.conditions.Store(conditions)
	case len(n.Flags.ListenMetricsURLs) > 0:
		w.probes, err = startProbeServer(ctx, n, conditions)
	}
	return err
}

// Begun reports whether Begin was called, also in an earlier Process.
func (w *Waiting) Begun() bool { return w.begun }

// Report publishes the reason. It does not log. Any goroutine may call it.
func (w *Waiting) Report(reason string) { w.ReportFor("", reason) }

// ReportFor is Report for a reason that quotes a condition.
func (w *Waiting) ReportFor(name condition.Name, reason string) {
	w.publish(waitReason{text: reason, quotes: name})
}

// ReportSpare is Report for a server that waits only because its cluster needs no further voter.
func (w *Waiting) ReportSpare(reason string) { w.publish(waitReason{text: reason, spare: true}) }

// Reported reports whether this Process has given any reason.
func (w *Waiting) Reported() bool { return w.reason.Load() != nil }

// IsSpare reports whether the last report was ReportSpare. Any goroutine may call it.
func (w *Waiting) IsSpare() bool {
	reason := w.reason.Load()
	return reason != nil && reason.spare
}

func (w *Waiting) publish(why waitReason) {
	reason := strings.NewReplacer("\n", " ", "\r", " ").Replace(strings.TrimSpace(why.text)) // both formats have one line for it
	why.text = reason
	w.reason.Store(&why)
	if w.probes != nil {
		w.probes.setReason(reason)
	}
	if w.tellsSystemd {
		state := "STATUS=waiting: " + reason
		if w.readyAtOnce {
			state += "\nREADY=1"
		}
		_, _ = daemon.SdNotify(false, state) // NotifySystemd logs a socket that does not work
	}
}

// LastReason returns what Report has published. Any goroutine may call it.
func (w *Waiting) LastReason() (text, waitsFor string) {
	if reason := w.reason.Load(); reason != nil {
		return reason.text, string(reason.quotes)
	}
	return "the server is starting, and its log says how far it is", ""
}

// ready tells systemd that the server serves.
func (w *Waiting) ready(logger *slog.Logger) {
	if !w.tellsSystemd {
		return
	}
	if w.begun || w.reason.Load() != nil {
		_, _ = daemon.SdNotify(false, "STATUS=") // clears what Report has said
	}
	NotifySystemd(logger)
}

// HandOver gives the sockets to the reporter of the next Process.
func (w *Waiting) HandOver(next *Waiting) {
	next.begun, next.probes = w.begun, w.probes
	w.probes = nil
}

// Close closes the sockets of the probes.
func (w *Waiting) Close() {
	if w.probes != nil {
		w.probes.close()
		w.probes = nil
	}
}

// NotifySystemd reports readiness to systemd, if systemd started the server.
func NotifySystemd(logger *slog.Logger) {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		logger.Warn("could not tell systemd that the server is ready", "error", err)
	}
}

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

// startProbeServer binds the metrics URLs, and serves them until close is called.
func startProbeServer(ctx context.Context, n Network, conditions *condition.List) (*probeServer, error) {
	if f := n.Flags; f.ClientTLS.AutoTLS && f.HasFiles() { // refuse a foreign directory before --auto-tls writes into it
		if err := datadir.CheckForeign(f.DataDir); err != nil {
			return nil, err
		}
	}
	listeners, err := n.bindMetrics(ctx, n.metricsSide())
	if err != nil {
		return nil, err
	}
	s := &probeServer{listeners: listeners, reason: "the server is starting", stopped: make(chan struct{})}
	s.conditions.Store(conditions)
	s.waiting = s.routes()
	o := n.serverOptions()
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
