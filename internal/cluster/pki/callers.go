package pki

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

const (
	// A server remembers a client for recentTime after its last connection, and at most maxRecent of them.
	recentTime = time.Hour
	maxRecent  = 1024
)

// Use says that a client has presented a certificate.
type Use struct {
	Serial string `json:"serial"`
	trust.Client
	// From is the client's IP address. Open counts its connections, and Last is when it opened the last one.
	From string    `json:"from"`
	Open int       `json:"open"`
	Last time.Time `json:"last"`
}

// Report is what a machine tells the commands.
type Report struct {
	// Failure says why the directory lags behind the record. It is empty if the server uses all that it was told.
	Failure string `json:"failure,omitempty"`
	// Members has the names of the members, if the server has a store.
	Members []string `json:"members,omitempty"`
	Uses    []Use    `json:"uses,omitempty"`
}

// callers has the open connections, and the clients that were there lately.
type callers struct {
	open map[*connection]bool
	uses map[useKey]*Use
}

type useKey struct{ serial, from string }

type connection struct {
	// admit judges the connection's certificate.
	admit  func(*trust.Record) error
	leaf   *x509.Certificate
	remote net.Addr
	hangUp func()
}

// refusedBy returns the functions that close the connections which a record no longer admits.
func (c *callers) refusedBy(r *trust.Record, logger *slog.Logger) (hangUps []func()) {
	for conn := range c.open {
		if err := conn.admit(r); err != nil {
			logger.Info("closing a connection", "remote-addr", conn.remote.String(), "serial", trust.Serial(conn.leaf), "why", err.Error())
			hangUps = append(hangUps, conn.hangUp)
			delete(c.open, conn)
		}
	}
	return hangUps
}

// note counts a client's new connection.
func (c *callers) note(u Use) *Use {
	key := useKey{u.Serial, u.From}
	if c.uses[key] == nil {
		if len(c.uses) >= maxRecent {
			maps.DeleteFunc(c.uses, func(_ useKey, old *Use) bool { return old.Open == 0 })
		}
		c.uses[key] = &u
	}
	c.uses[key].Open++
	c.uses[key].Last = u.Last
	return c.uses[key]
}

// A Gate judges the connections of one port. It implements listen.Gate.
// It judges by the record in memory, so a revocation takes effect on a full disk too.
type Gate struct {
	keeper  *Keeper
	members bool
}

// ClientGate returns the gate of the client and metrics URLs.
func (k *Keeper) ClientGate() Gate { return Gate{keeper: k} }

// PeerGate returns the gate of the peer URLs.
func (k *Keeper) PeerGate() Gate { return Gate{keeper: k, members: true} }

// Admit returns an error unless the record allows a verified certificate.
func (g Gate) Admit(state tls.ConnectionState) error { return g.admit(g.keeper.known.Load(), state) }

func (g Gate) admit(r *trust.Record, state tls.ConnectionState) error {
	if !g.members {
		_, err := r.AdmitClient(state.VerifiedChains)
		return err
	}
	if len(state.PeerCertificates) == 0 || !r.Trusts(trust.KeyID(state.PeerCertificates[0])) {
		return trust.ErrEvicted
	}
	return nil
}

// Watch calls hangUp once the record no longer allows the certificate, unless closed was called before.
func (g Gate) Watch(state tls.ConnectionState, remote net.Addr, hangUp func()) (closed func(), _ error) {
	k := g.keeper
	k.mu.Lock()
	defer k.mu.Unlock()
	r := k.known.Load()
	if err := g.admit(r, state); err != nil {
		return nil, err
	}
	leaf := state.PeerCertificates[0]
	conn := &connection{admit: func(r *trust.Record) error { return g.admit(r, state) }, leaf: leaf, remote: remote, hangUp: hangUp}
	if k.callers.open == nil {
		k.callers = callers{open: map[*connection]bool{}, uses: map[useKey]*Use{}}
	}
	k.callers.open[conn] = true
	use := new(Use)
	if !r.Trusts(trust.KeyID(leaf)) { // a machine renews its own certificates
		ca, _ := r.AdmitClient(state.VerifiedChains)
		from, _, _ := net.SplitHostPort(remote.String())
		client := trust.Client{Name: leaf.Subject.CommonName, CA: ca, Expires: leaf.NotAfter}
		use = k.callers.note(Use{Serial: trust.Serial(leaf), Client: client, From: cmp.Or(from, "a socket"), Last: k.system.Now()})
	}
	return func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		delete(k.callers.open, conn)
		use.Open--
	}, nil
}

// uses returns the clients that are connected or were so lately, if their certificates still work.
func (k *Keeper) uses(r *trust.Record) (all []Use) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := k.system.Now()
	maps.DeleteFunc(k.callers.uses, func(_ useKey, u *Use) bool { return u.Open == 0 && now.Sub(u.Last) > recentTime })
	for _, u := range k.callers.uses {
		issued, recorded := r.Clients[u.Serial]
		if issued.Revoked || r.CAs[u.CA].Retired {
			continue
		}
		if all = append(all, *u); recorded {
			all[len(all)-1].Client = issued
		}
	}
	return all
}

// endingClients describes the certificates that end soon, and are in use or have no successor. It also returns their clients' names.
func (k *Keeper) endingClients(r *trust.Record) (text string, names []string) {
	now := k.system.Now()
	var texts []string
	add := func(c trust.Client) {
		if ending := c.Ending(now); ending != "" {
			texts = append(texts, fmt.Sprintf("the certificate of the client %s %s", printable.Name(c.Name), ending))
			names = append(names, c.Name)
		}
	}
	for _, c := range r.Clients {
		if c.Ending(now) != "" && !r.Succeeded(c) {
			add(c)
		}
	}
	for _, u := range k.uses(r) {
		if u.Open > 0 || !r.Succeeded(u.Client) {
			add(u.Client)
		}
	}
	slices.Sort(texts)
	if texts = slices.Compact(texts); len(texts) > mostClients {
		texts = append(texts[:mostClients], "keelson cert list shows more")
	}
	slices.Sort(names)
	names = slices.Compact(names)
	return strings.Join(texts, ", and "), names[:min(len(names), mostClients)]
}
