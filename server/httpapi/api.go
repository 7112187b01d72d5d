// Package httpapi serves health, version, metrics, profiles and the JSON gateway over HTTP.
//
// Paths, status codes and bodies match etcd's, so existing probes, dashboards and scripts work.
// answers_test.go records the responses of a real etcd. There are three differences:
//   - /livez and /readyz sort their checks by name. etcd's order is random.
//   - WebSockets obey --cors. etcd accepts every origin.
//   - A client whose certificate has a common name may log in with a password. etcd rejects all its requests.
//
// The package must not know how health is determined or where a connection comes from.
// Each health check runs with a timeout. The package's only state is its metrics. The handlers may be used concurrently.
package httpapi

import (
	"cmp"
	"context"
	"encoding/json"
	"expvar"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/server/budget"
)

// Health provides the state for the health endpoints.
type Health interface {
	// Alarms returns the active alarms of all members.
	Alarms() []pb.AlarmType
	// HasLeader reports whether this member knows a leader.
	HasLeader() bool
	// IsLearner reports whether this member is a non-voting learner.
	IsLearner() bool
	// LinearizableRead tests a read of the cluster's latest data.
	LinearizableRead(ctx context.Context) error
	// SerializableRead tests a read of this member's local data.
	SerializableRead(ctx context.Context) error
}

// Versions provides the cluster and storage versions for /version.
type Versions interface {
	// ClusterVersion returns the lowest minor version among the members, or "" while that version is undecided.
	ClusterVersion() string
	// StorageVersion returns the version of the stored data, or "" if the version is unknown.
	StorageVersion() string
}

// Options configures the handlers. Health and Versions are required.
type Options struct {
	Health   Health
	Versions Versions
	// Metrics provides the data for /metrics. Nil disables the endpoint.
	Metrics *prometheus.Registry
	// ClientPage replaces Metrics as the data for /metrics on the client URLs, and MetricsPage on the metrics URLs. Optional.
	ClientPage, MetricsPage prometheus.Gatherer
	// Gateway serves /v3/ and /v3beta/. Nil disables these endpoints.
	Gateway http.Handler
	// Answers is the budget of the gRPC server behind Gateway. A large answer stays in it until the HTTP client has it. Optional.
	Answers *budget.Budget
	// RejectCertificateName reports whether to reject gateway requests that have no token, and whose client certificate has a common name.
	// Such a client may expect to act as the user with that name, but the gateway ignores the name.
	// If this field is nil, no request is rejected.
	RejectCertificateName func() bool
	// CORS lists the allowed origins. HostWhitelist lists the allowed hosts for requests without TLS. An empty list or "*" allows all.
	CORS, HostWhitelist []string
	// Pprof serves profiles under /debug/pprof/.
	Pprof bool
	// CommandLine is what /debug/vars and /debug/pprof/cmdline show to everybody. Default: os.Args.
	CommandLine []string
	// CheckTimeout bounds one health check; 0 means etcd's 7 s.
	CheckTimeout time.Duration
	// Log records failed checks and rejected requests. It may be nil.
	Log *slog.Logger
}

// API provides the HTTP handlers for a server's client, metrics and peer URLs.
type API struct {
	o       Options
	metrics *healthMetrics
}

// New returns the API. It registers the metrics of the health endpoints.
func New(o Options) (*API, error) {
	o.CheckTimeout = cmp.Or(o.CheckTimeout, 7*time.Second)
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	a := &API{o: o, metrics: newHealthMetrics()}
	if o.Metrics == nil {
		return a, nil
	}
	return a, a.metrics.register(o.Metrics)
}

// Client returns the handler for client URLs.
func (a *API) Client() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/version", a.version)
	mux.HandleFunc("/debug/vars", a.vars)
	a.observe(mux, a.o.ClientPage)
	if a.o.Gateway != nil {
		mux.Handle("/v3/", a.webSockets(a.relayed(a.o.Gateway)))
	}
	if a.o.Pprof {
		a.profile(mux)
	}
	return a.guard(mux)
}

// Metrics returns the handler for metrics URLs. It checks neither host nor origin.
func (a *API) Metrics() http.Handler {
	mux := http.NewServeMux()
	a.observe(mux, a.o.MetricsPage)
	return mux
}

func (a *API) observe(mux *http.ServeMux, page prometheus.Gatherer) {
	a.health(mux)
	if a.o.Metrics != nil {
		mux.Handle("/metrics", promhttp.InstrumentMetricHandler(a.o.Metrics, promhttp.HandlerFor(cmp.Or[prometheus.Gatherer](page, a.o.Metrics), promhttp.HandlerOpts{})))
	}
}

// profile registers the pprof handlers on mux. As in etcd, one in five mutex contention events is sampled.
func (a *API) profile(mux *http.ServeMux) {
	const sampled = 5
	if runtime.SetMutexProfileFraction(-1) == 0 {
		runtime.SetMutexProfileFraction(sampled)
	}
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/cmdline", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		fmt.Fprint(w, strings.Join(a.commandLine(), "\x00"))
	})
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
}

func (a *API) version(w http.ResponseWriter, r *http.Request) {
	if !isGet(w, r) {
		return
	}
	vs := version.Versions{
		Server:  version.Version,
		Cluster: cmp.Or(a.o.Versions.ClusterVersion(), "not_decided"),
		Storage: cmp.Or(a.o.Versions.StorageVersion(), "unknown"),
	}
	body, _ := json.Marshal(vs) // marshaling strings cannot fail
	w.Header().Set("Content-Type", "application/json")
	w.Write(body)
}

// vars serves expvar. As in etcd, only GET is allowed.
func (a *API) vars(w http.ResponseWriter, r *http.Request) {
	if !isGet(w, r) {
		return
	}
	var lines []string
	expvar.Do(func(v expvar.KeyValue) {
		if v.Key == "cmdline" {
			v.Value = expvar.Func(func() any { return a.commandLine() })
		}
		lines = append(lines, fmt.Sprintf("%q: %s", v.Key, v.Value))
	})
	w.Header().Set("Content-Type", "application/json; charset=utf-8")
	fmt.Fprintf(w, "{\n%s\n}\n", strings.Join(lines, ",\n"))
}

func (a *API) commandLine() []string {
	if a.o.CommandLine == nil {
		return os.Args
	}
	return a.o.CommandLine
}

func isGet(w http.ResponseWriter, r *http.Request) bool {
	if r.Method == http.MethodGet {
		return true
	}
	w.Header().Set("Allow", http.MethodGet)
	http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed)
	return false
}

// guard wraps all handlers of client URLs. It blocks DNS rebinding attacks and sets the CORS headers.
func (a *API) guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if rest, ok := strings.CutPrefix(r.URL.Path, "/v3beta/"); ok {
			r.URL.Path = "/v3/" + rest
		}
		if r.TLS == nil && !allows(a.o.HostWhitelist, hostname(r)) {
			a.o.Log.Warn("rejecting HTTP request to prevent DNS rebinding attacks", "host", hostname(r))
			http.Error(w, rebinding(hostname(r)), http.StatusMisdirectedRequest)
			return
		}
		allowOrigin(w, r, a.o.CORS)
		if r.Method == http.MethodOptions {
			w.WriteHeader(http.StatusOK)
			return
		}
		if a.reliesOnCertificateName(r) {
			refuseCertificateName(w)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func allowOrigin(w http.ResponseWriter, r *http.Request, origins []string) {
	origin := r.Header.Get("Origin")
	switch {
	case allows(origins, "*"):
		origin = "*"
	case !allows(origins, origin):
		return
	}
	w.Header().Add("Access-Control-Allow-Methods", "POST, GET, OPTIONS, PUT, DELETE")
	w.Header().Add("Access-Control-Allow-Origin", origin)
	w.Header().Add("Access-Control-Allow-Headers", "accept, content-type, authorization")
}

func allows(list []string, word string) bool {
	return len(list) == 0 || slices.Contains(list, "*") || slices.Contains(list, word)
}

func hostname(r *http.Request) string {
	host, _, err := net.SplitHostPort(r.Host)
	if err != nil {
		return r.Host
	}
	return host
}

// rebinding returns the error text for a host that is not on the whitelist.
func rebinding(host string) string {
	return fmt.Sprintf(`
keelson received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. keelson --host-whitelist %q

This requirement has been added to help prevent "DNS Rebinding" attacks (CVE-2018-5702).
`, host)
}
