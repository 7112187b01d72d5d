package process

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// The names of the endpoints.
const (
	clientEndpoint     = "client"
	clientHTTPEndpoint = "client-http"
	metricsEndpoint    = "metrics"
)

// endpoint is a group of URLs that serve the same protocols. Their sockets are bound early, in the function Open.
// So a port that is already in use causes an error before Process.Run is called.
type endpoint struct {
	name      string
	listeners []*listen.Listener
	grpc      bool
	http      bool
	probes    *probeServer // if set, it serves and closes the listeners
}

// binder opens sockets.
type binder struct {
	machine machine.Machine
	options config.SocketOptions
	logger  *slog.Logger
}

func (b binder) listen(urls []url.URL, tls *listen.TLS) ([]*listen.Listener, error) {
	return listen.Open(urls, listen.Options{Machine: b.machine, TLS: tls, ReusePort: b.options.ReusePort, ReuseAddress: b.options.ReuseAddress})
}

// awaitListen is like listen, but waits a while for an address that is in use.
func (b binder) awaitListen(ctx context.Context, name string, urls []url.URL, tls *listen.TLS) (listeners []*listen.Listener, err error) {
	if len(urls) == 0 {
		return nil, nil
	}
	err = datastore.AwaitUnused(ctx, b.logger, "a "+name+" URL's address", func() (err error) {
		listeners, err = b.listen(urls, tls)
		return err
	})
	return listeners, err
}

// socketSettings describes the client and metrics URLs.
type socketSettings struct {
	binder
	clientURLs, httpURLs, metricsURLs config.URLs
	clientTLS, metricsTLS             tlsSettings
}

func (s socketSettings) bindMetrics(ctx context.Context) ([]*listen.Listener, error) {
	tls, err := s.metricsTLS.forClients(s.metricsURLs)
	if err != nil {
		return nil, err
	}
	return s.awaitListen(ctx, metricsEndpoint, s.metricsURLs, tls)
}

// endpoints are the bound sockets of a server. Those for gRPC come first.
type endpoints []endpoint

// bind opens the sockets of the client and metrics URLs. If probes is not nil, it has the latter already.
// The caller must call close, also after an error.
func (all *endpoints) bind(ctx context.Context, s socketSettings, probes *probeServer) error {
	tls, err := s.clientTLS.forClients(slices.Concat(s.clientURLs, s.httpURLs))
	if err != nil {
		return err
	}
	listeners, err := s.awaitListen(ctx, clientEndpoint, s.clientURLs, tls)
	if err != nil {
		return err
	}
	all.add(endpoint{name: clientEndpoint, listeners: listeners, grpc: true, http: len(s.httpURLs) == 0})

	if listeners, err = s.awaitListen(ctx, clientHTTPEndpoint, s.httpURLs, tls); err != nil {
		return err
	}
	all.add(endpoint{name: clientHTTPEndpoint, listeners: listeners, http: true})

	if probes != nil {
		listeners = probes.listeners
	} else if listeners, err = s.bindMetrics(ctx); err != nil {
		return err
	}
	all.add(endpoint{name: metricsEndpoint, listeners: listeners, http: true, probes: probes})
	return nil
}

// add leaves out an endpoint without URLs.
func (all *endpoints) add(e endpoint) {
	if len(e.listeners) > 0 {
		*all = append(*all, e)
	}
}

func (all endpoints) addresses() (addresses []net.Addr) {
	for _, e := range all {
		for _, l := range e.listeners {
			addresses = append(addresses, l.Addr())
		}
	}
	return addresses
}

func (all endpoints) grpcListeners() (listeners []*listen.Listener) {
	for _, e := range all {
		if e.grpc {
			listeners = append(listeners, e.listeners...)
		}
	}
	return listeners
}

// grpcURLs returns the URLs that serve gRPC, as they are bound.
func (all endpoints) grpcURLs() (urls config.URLs) {
	for _, l := range all.grpcListeners() {
		urls = append(urls, l.URL())
	}
	return urls
}

// checkTLS is like listen.TLS.Check.
func (all endpoints) checkTLS() (err error) {
	for _, e := range all {
		err = cmp.Or(err, e.listeners[0].TLS().Check()) // the listeners of an endpoint share their files
	}
	return err
}

// chmod sets the permissions of the sockets that are files.
func (all endpoints) chmod(mode fs.FileMode) error {
	for _, address := range all.addresses() {
		if a, ok := address.(*net.UnixAddr); ok && !strings.HasPrefix(a.Name, "@") {
			if err := os.Chmod(a.Name, mode); err != nil {
				return err
			}
		}
	}
	return nil
}

func (all endpoints) close() error {
	var errs []error
	for _, e := range all {
		for _, l := range e.listeners {
			if e.probes == nil {
				errs = append(errs, l.Close())
			}
		}
	}
	return errors.Join(errs...)
}

// peerLocalAddr returns the source address for peer connections, or zero to let the system choose. If the feature gate SetMemberLocalAddr
// is on, it picks the first IP address in the advertised peer URLs, as etcd does. It skips loopback and unspecified addresses.
func peerLocalAddr(gates config.Gates, advertised config.URLs, logger *slog.Logger) netip.Addr {
	if !gates.Enabled("SetMemberLocalAddr") {
		return netip.Addr{}
	}
	for _, u := range advertised {
		if addr, err := netip.ParseAddr(u.Hostname()); err == nil && !addr.IsLoopback() && !addr.IsUnspecified() {
			logger.Info("setting member local address", "LocalAddr", addr.String())
			return addr
		}
	}
	logger.Warn("unable to set a member local address due to lack of suitable local addresses", "advertise-peer-urls", advertised.Strings())
	return netip.Addr{}
}
