package front

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
)

// Network opens the sockets that a server's flags name.
type Network struct {
	Flags  *config.Options
	Logger *slog.Logger
	// StopTimeout is how long open requests may delay a stop. Default: the timeout of a request.
	StopTimeout time.Duration
	// ClientGate, PeerGate and PeerName are set with --pki-dir. They admit certificates by the record of machines, and name the peers.
	ClientGate, PeerGate listen.Gate
	PeerName             string
	// Tried gets the result of each attempt to bind. Optional.
	Tried func(error)
}

// serverOptions returns what the servers of all endpoints have in common.
func (n Network) serverOptions() listen.ServerOptions {
	return listen.ServerOptions{
		Name:                 clientEndpoint, // etcd logs all endpoints as "client"
		Log:                  n.Logger,
		StopTimeout:          cmp.Or(n.StopTimeout, n.Flags.RequestTimeout()),
		MaxConcurrentStreams: n.Flags.MaxConcurrentStreams,
	}
}

// The names of the endpoints.
const (
	clientEndpoint     = "client"
	clientHTTPEndpoint = "client-http"
	metricsEndpoint    = "metrics"
)

// endpoint is a group of URLs that serve the same protocols. Their sockets are bound before the store runs,
// so that a port in use fails the start.
type endpoint struct {
	name      string
	listeners []*listen.Listener
	grpc      bool
	http      bool
	probes    *probeServer // if set, it serves and closes the listeners
}

func (n Network) listen(urls []url.URL, tls *listen.TLS) ([]*listen.Listener, error) {
	o := n.Flags.SocketOptions
	listeners, err := listen.Open(urls, listen.Options{Machine: n.Flags.Machine, TLS: tls, ReusePort: o.ReusePort, ReuseAddress: o.ReuseAddress})
	if n.Tried != nil {
		n.Tried(err)
	}
	return listeners, err
}

// ListenToPeers opens the sockets of the peer URLs.
func (n Network) ListenToPeers(tls PeerTLS) ([]*listen.Listener, error) {
	return n.listen(n.Flags.ListenPeerURLs, tls.server)
}

// DialPeers returns the settings for connections to other members.
func (n Network) DialPeers(tls PeerTLS) peer.Dialing {
	f := n.Flags
	return peer.Dialing{Machine: f.Machine, TLS: tls.Client.Config, LocalAddr: peerLocalAddr(f.FeatureGates, f.AdvertisePeerURLs, n.Logger)}
}

// awaitListen is like listen, but waits a while for an address that is in use.
func (n Network) awaitListen(ctx context.Context, name string, urls []url.URL, tls *listen.TLS) (listeners []*listen.Listener, err error) {
	if len(urls) == 0 {
		return nil, nil
	}
	err = datastore.AwaitUnused(ctx, n.Logger, "a "+name+" URL's address", func() (err error) {
		listeners, err = n.listen(urls, tls)
		return err
	})
	return listeners, err
}

// bindMetrics opens the sockets of the metrics URLs.
func (n Network) bindMetrics(ctx context.Context, side tlsSide) ([]*listen.Listener, error) {
	tls, err := side.forClients(n.Flags.ListenMetricsURLs)
	if err != nil {
		return nil, err
	}
	return n.awaitListen(ctx, metricsEndpoint, n.Flags.ListenMetricsURLs, tls)
}

// Endpoints are the bound sockets of a server. Those for gRPC come first.
type Endpoints []endpoint

// Bind opens the sockets of the client and metrics URLs. A server that has waited has the latter already, and keeps them.
// The caller must close the result, also after an error.
func (n Network) Bind(ctx context.Context, waiting *Waiting) (all Endpoints, _ error) {
	clientURLs, httpURLs := n.Flags.ListenClientURLs, n.Flags.ListenClientHTTPURLs
	tls, err := n.clientSide().forClients(slices.Concat(clientURLs, httpURLs))
	if err != nil {
		return all, err
	}
	listeners, err := n.awaitListen(ctx, clientEndpoint, clientURLs, tls)
	if err != nil {
		return all, err
	}
	all.add(endpoint{name: clientEndpoint, listeners: listeners, grpc: true, http: len(httpURLs) == 0})

	if listeners, err = n.awaitListen(ctx, clientHTTPEndpoint, httpURLs, tls); err != nil {
		return all, err
	}
	all.add(endpoint{name: clientHTTPEndpoint, listeners: listeners, http: true})

	if waiting.probes != nil {
		listeners = waiting.probes.listeners
	} else if listeners, err = n.bindMetrics(ctx, n.metricsSide()); err != nil {
		return all, err
	}
	all.add(endpoint{name: metricsEndpoint, listeners: listeners, http: true, probes: waiting.probes})
	return all, nil
}

// BindHost is Bind for "keelson host". The callback completes the settings of TLS for the clients. The caller must close the listeners.
func (n Network) BindHost(ctx context.Context, complete func(*listen.TLSOptions)) (clients Endpoints, metrics []*listen.Listener, err error) {
	files := n.Flags.ClientTLS
	o, err := n.clientSide().options(config.TLS{CertFile: files.CertFile, KeyFile: files.KeyFile})
	if err != nil {
		return nil, nil, err
	}
	complete(&o)
	if o.Verify != nil && ReadCertificates(files.TrustedCAFile) != nil {
		o.TrustedCAFile = files.TrustedCAFile // only to judge a renewal: Verify replaces the checks of clients
	}
	tls, err := listen.NewTLS(o)
	if err != nil {
		return nil, nil, fmt.Errorf("read the files for --cert-file and --key-file: %w", err)
	}
	listeners, err := n.awaitListen(ctx, clientEndpoint, n.Flags.ListenClientURLs, tls)
	if err != nil {
		return nil, nil, err
	}
	clients.add(endpoint{name: clientEndpoint, listeners: listeners, grpc: true})

	// The metrics name all stores. So over TLS they are for the administrators, not for the customers. An administrator needs only
	// the certificate that opens the admin service.
	admins := n.clientSide()
	admins.files.TrustedCAFile = n.Flags.AdminCAFile
	admins.files.ClientCertAuth = false
	if metrics, err = n.bindMetrics(ctx, admins); err != nil {
		return nil, nil, errors.Join(err, clients.Close())
	}
	return clients, metrics, nil
}

// add leaves out an endpoint without URLs.
func (all *Endpoints) add(e endpoint) {
	if len(e.listeners) > 0 {
		*all = append(*all, e)
	}
}

// Addresses returns the addresses of all sockets.
func (all Endpoints) Addresses() (addresses []net.Addr) {
	for _, e := range all {
		for _, l := range e.listeners {
			addresses = append(addresses, l.Addr())
		}
	}
	return addresses
}

// GRPCListeners returns the sockets that serve gRPC.
func (all Endpoints) GRPCListeners() (listeners []*listen.Listener) {
	for _, e := range all {
		if e.grpc {
			listeners = append(listeners, e.listeners...)
		}
	}
	return listeners
}

// GRPCURLs returns the URLs that serve gRPC, as they are bound.
func (all Endpoints) GRPCURLs() (urls config.URLs) {
	for _, l := range all.GRPCListeners() {
		urls = append(urls, l.URL())
	}
	return urls
}

// CheckTLS is like listen.TLS.Check.
func (all Endpoints) CheckTLS() (err error) {
	for _, e := range all {
		err = cmp.Or(err, e.listeners[0].TLS().Check()) // the listeners of an endpoint share their files
	}
	return err
}

// Chmod sets the permissions of the sockets that are files.
func (all Endpoints) Chmod(mode fs.FileMode) error {
	for _, address := range all.Addresses() {
		if a, ok := address.(*net.UnixAddr); ok && !strings.HasPrefix(a.Name, "@") {
			if err := os.Chmod(a.Name, mode); err != nil {
				return err
			}
		}
	}
	return nil
}

// Close closes the sockets, except those that belong to a Waiting.
func (all Endpoints) Close() error {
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
