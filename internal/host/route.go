package host

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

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
