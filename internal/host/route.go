package host

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/server/listen"
)

// maxConnections is how many connections one store may have to one host. A kube-apiserver has about a hundred.
const maxConnections = 2000

// rules is all that decides where a connection goes. It is immutable.
type rules struct {
	listing *catalog.Listing
	trust   *trustFiles
	router  *catalog.Router
}

// route verifies a client's certificate, and finds the active store that admits it.
func (r *rules) route(state *tls.ConnectionState) (catalog.Route, error) {
	return r.routeAt(state, time.Now())
}

func (r *rules) routeAt(state *tls.ConnectionState, at time.Time) (catalog.Route, error) {
	route, err := r.router.Route(state.PeerCertificates, at)
	if err != nil {
		return route, err
	}
	// The revocation list has only serial numbers, and a customer's authority may use the same ones.
	if route.Store == nil || route.Store.ClientCA == "" || r.trust.signs(route.Chains) {
		for _, cert := range state.PeerCertificates {
			if r.trust.revoked.Has(cert.SerialNumber) {
				return route, fmt.Errorf("certificate serial %x %w", cert.SerialNumber, listen.ErrRevoked)
			}
		}
	}
	if s := route.Store; s != nil && s.State != catalog.Active {
		return route, fmt.Errorf("the store %s is %s", s.Name, s.State)
	}
	if s := route.Store; s != nil && s.Held() {
		return route, fmt.Errorf("the store %s has the condition %s", s.Name, admin.Conditions(s)[0].Name)
	}
	return route, nil
}

// connection is an open connection of a client or an administrator.
type connection struct {
	state  *tls.ConnectionState
	since  time.Time
	hangUp func()
}

// route implements listen.Route.
func (h *Host) route(ctx context.Context, state *tls.ConnectionState, hangUp func()) (*listen.Server, func(), error) {
	c := &connection{state: state, since: time.Now(), hangUp: hangUp}
	for {
		r := h.rules.Load()
		route, err := r.route(state)
		if err != nil {
			return nil, nil, err
		}
		state.VerifiedChains = route.Chains
		t, err := h.registerConn(r, route.Store, c)
		switch {
		case errors.Is(err, errRulesChanged):
			continue
		case errors.Is(err, errUnloading):
			if err := t.await(ctx, t.done); err != nil {
				return nil, nil, err
			}
			continue
		case err != nil:
			return nil, nil, err
		}
		leave := func() { h.unregisterConn(t, c) }
		if t == nil {
			return h.admins, leave, nil
		}
		if err = t.await(ctx, t.loaded); err == nil && t.server == nil {
			err = fmt.Errorf("the store %s cannot be loaded", t.entry.Name)
		}
		if err != nil {
			leave()
			return nil, nil, err
		}
		return t.server, leave, nil
	}
}

var (
	errRulesChanged = errors.New("the catalog has changed")
	errUnloading    = errors.New("the store is being unloaded")
)

// registerConn registers a connection with the tenant of a store, and starts that tenant if needed. The tenant is nil for an administrator.
// Apply sees every connection that was admitted by earlier rules, because both hold h.mu. So none slips past a suspension.
func (h *Host) registerConn(r *rules, s *catalog.Entry, c *connection) (*tenant, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.rules.Load() != r:
		return nil, errRulesChanged
	case h.life.Err() != nil:
		return nil, errors.New("the host is stopping")
	case h.outOfDate():
		return nil, errors.New("the catalog cannot be read, so this host does not know who may connect")
	case s == nil:
		h.adminConns[c] = struct{}{}
		return nil, nil
	}
	t := h.tenants[s.Name]
	switch f := h.failures[s.Name]; {
	case t == nil && f != nil && time.Now().Before(f.until):
		return nil, fmt.Errorf("the store %s has failed: %w", s.Name, f.err)
	case t == nil:
		t = h.startTenant(s)
	case t.stopping:
		return t, errUnloading
	case len(t.conns) >= maxConnections:
		return nil, fmt.Errorf("the store %s has its %d connections", s.Name, maxConnections)
	}
	t.conns[c] = struct{}{}
	t.unwanted = false
	t.idle.Stop()
	return t, nil
}

func (h *Host) unregisterConn(t *tenant, c *connection) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t == nil {
		delete(h.adminConns, c)
		return
	}
	delete(t.conns, c)
	if len(t.conns) == 0 && !t.stopping {
		t.idle.Reset(h.settings.idleTime)
	}
}

// trustFiles is the content of --trusted-ca-file, --admin-ca-file, --client-crl-file and --cert-file. It is immutable.
type trustFiles struct {
	catalog.Trust
	revoked pemfile.Revoked
	files   [4]*pemfile.File // nil for a flag that is not given
}

// trustPaths names those four files.
type trustPaths struct{ clientCA, adminCA, crl, cert string }

func readTrust(paths trustPaths) (*trustFiles, error) { return new(trustFiles).reread(paths) }

// trustFileError is the error of one file.
type trustFileError struct {
	path string
	error
}

func (e *trustFileError) Unwrap() error { return e.error }

// reread returns t itself if no file has changed.
func (t *trustFiles) reread(paths trustPaths) (*trustFiles, error) {
	next := new(trustFiles)
	changed := false
	sources := []struct {
		flag, path string
		parse      func(*pemfile.File) error
	}{
		{"--trusted-ca-file", paths.clientCA, func(f *pemfile.File) (err error) {
			next.Host, err = f.Certificates(x509.ExtKeyUsageClientAuth)
			return err
		}},
		{"--admin-ca-file", paths.adminCA, func(f *pemfile.File) (err error) {
			next.Admin, err = f.Certificates(x509.ExtKeyUsageClientAuth)
			return err
		}},
		{"--client-crl-file", paths.crl, func(f *pemfile.File) (err error) { next.revoked, err = f.Revoked(); return err }},
		{"--cert-file", paths.cert, func(f *pemfile.File) error {
			chain, err := f.Certificates(x509.ExtKeyUsageServerAuth)
			if err == nil {
				next.Server = chain[0]
			}
			return err
		}},
	}
	for i, s := range sources {
		if s.path == "" {
			continue
		}
		f, err := pemfile.Read(s.path)
		if err != nil {
			return nil, &trustFileError{s.path, fmt.Errorf("%s: %w", s.flag, err)}
		}
		next.files[i] = f
		changed = changed || !f.Same(t.files[i])
	}
	if !changed {
		return t, nil
	}
	for i, s := range sources {
		if s.path == "" {
			continue
		}
		if err := s.parse(next.files[i]); err != nil {
			return nil, &trustFileError{s.path, fmt.Errorf("%s: %w", s.flag, err)}
		}
	}
	return next, next.checkApart()
}

// signs reports whether one of the chains has an authority of --trusted-ca-file. A store's --client-ca may name such an authority too.
func (t *trustFiles) signs(chains [][]*x509.Certificate) bool {
	return slices.ContainsFunc(slices.Concat(chains...), func(c *x509.Certificate) bool {
		return slices.ContainsFunc(t.Host, func(h *x509.Certificate) bool {
			return bytes.Equal(c.RawSubjectPublicKeyInfo, h.RawSubjectPublicKeyInfo)
		})
	})
}

var errSharedAuthority = errors.New("--admin-ca-file and --trusted-ca-file have a CA in common, or one has signed the other: " +
	"the administrators need a CA of their own")

func (t *trustFiles) checkApart() error {
	for _, a := range t.Admin {
		for _, h := range t.Host {
			if string(a.RawSubjectPublicKeyInfo) == string(h.RawSubjectPublicKeyInfo) || a.CheckSignatureFrom(h) == nil || h.CheckSignatureFrom(a) == nil {
				return errSharedAuthority
			}
		}
	}
	return nil
}

// ownAddresses returns an interceptor that puts a store's server name into its member lists, for the clients that have asked for that name.
// They may neither reach the host's address, nor trust its certificate.
func (h *Host) ownAddresses(store string) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		resp, err := next(ctx, req)
		list, ok := resp.(memberList)
		if !ok || err != nil {
			return resp, err
		}
		e := h.Listing().Stores[store]
		name, port := dialed(ctx)
		if e == nil || !slices.Contains(e.ServerNames, name) {
			return resp, nil
		}
		list = proto.CloneOf(list) // the members may be shared
		for _, m := range list.GetMembers() {
			for i, address := range m.ClientURLs {
				if u, err := url.Parse(address); err == nil && u.Scheme == "https" {
					m.ClientURLs[i] = "https://" + net.JoinHostPort(name, cmp.Or(port, u.Port(), "443"))
				}
			}
			m.ClientURLs = slices.Compact(m.ClientURLs)
		}
		return list, nil
	}
}

// memberList is an answer of the service Cluster.
type memberList interface {
	proto.Message
	GetMembers() []*pb.Member
}

// dialed returns the server name that a client has asked for, and the port if that is known. A proxy's port may differ from the host's.
func dialed(ctx context.Context) (name, port string) {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
			name = strings.ToLower(info.State.ServerName)
		}
	}
	for _, header := range []string{"x-forwarded-host", ":authority"} { // the JSON gateway sets the first
		for _, address := range metadata.ValueFromIncomingContext(ctx, header) {
			if u := (url.URL{Host: strings.ToLower(address)}); name == "" || u.Hostname() == name {
				return u.Hostname(), u.Port()
			}
		}
	}
	return name, ""
}
