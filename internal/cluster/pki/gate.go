package pki

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/selfmanage"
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

// mostClients limits the clients that a text names.
const mostClients = 5

// endingClients describes the certificates that end soon, and are in use or have no successor. It also returns the first client's name.
func (k *Keeper) endingClients(r *trust.Record) (text, first string) {
	now := k.system.Now()
	var texts []string
	add := func(c trust.Client) {
		if ending := c.Ending(now); ending != "" {
			texts = append(texts, fmt.Sprintf("the certificate of the client %s %s", human.PrintableName(c.Name), ending))
			first = min(cmp.Or(first, c.Name), c.Name)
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
	return strings.Join(texts, ", and "), first
}

// Side returns the TLS configuration for a client that asks for Protocol, or nil. Only the port of trust.Address.ForMachines has one.
func (g Gate) Side(hello *tls.ClientHelloInfo) *tls.Config {
	k := g.keeper
	if len(hello.SupportedProtos) != 1 || hello.SupportedProtos[0] != Protocol || g.members != (k.o.Self.PeerURL != "") {
		return nil
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{Protocol}, Certificates: []tls.Certificate{*k.pair()},
		ClientAuth: tls.RequireAnyClientCert, SessionTicketsDisabled: true,
	}
}

// ServeSide answers one call on a connection with the configuration of Side.
func (g Gate) ServeSide(ctx context.Context, conn *tls.Conn) {
	k := g.keeper
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	_ = conn.SetDeadline(time.Now().Add(callTimeout)) // a failure shows in the read
	cert := conn.ConnectionState().PeerCertificates[0]
	caller := trust.KeyID(cert)
	r, introduced, err := k.readRequest(conn, caller)
	if err != nil {
		return
	}
	var resp response
	switch known := k.known.Load(); {
	case known.Machines[caller].State >= trust.Evicted:
		err = ErrEvicted
	case r.Join != nil && bytes.Equal(r.Join.Machine.Cert, cert.Raw):
		resp, err = k.answerNewcomer(ctx, r.Join)
		k.logRefusal(conn, err)
	case !known.Trusts(caller) && !(introduced && r.Exchange != nil): // a stranger may only join, or introduce itself and exchange
		err = unavailable{errors.New("the server does not know the caller's key")}
	case known.Machines[caller].State == trust.Leaving && r.Swap != nil:
		err = errors.New("this machine is leaving the cluster: run the command on another")
	default:
		if r.Exchange != nil { // a command does that seldom, and a server without a leader all the time
			k.arrivals.note(caller, conn.RemoteAddr())
		}
		resp, err = k.answerMachine(ctx, r)
	}
	if err != nil {
		resp = response{Error: err.Error(), Unavailable: isUnavailable(err), Evicted: errors.Is(err, ErrEvicted)}
	}
	_ = json.NewEncoder(conn).Encode(resp) // the caller notices
}

// readRequest reads much only from a machine that is recorded, or that has introduced itself.
func (k *Keeper) readRequest(conn io.Reader, caller string) (r request, introduced bool, _ error) {
	limited := &io.LimitedReader{R: conn, N: maxStrangerMessage}
	if k.known.Load().Trusts(caller) {
		limited.N = maxMessage
	}
	messages := json.NewDecoder(limited)
	if err := messages.Decode(&r); err != nil || r.Introduction == nil {
		return r, false, err
	}
	if introduced = k.known.Load().Accepts(caller, r.Introduction); introduced {
		limited.N = maxMessage
	}
	r = request{}
	err := messages.Decode(&r)
	return r, introduced, err
}

// The server logs at most maxRefusals refused newcomers in refusalPeriod, because anyone who reaches the port can cause them.
const maxRefusals, refusalPeriod = 10, time.Minute

func (k *Keeper) logRefusal(conn *tls.Conn, err error) {
	if err == nil {
		return
	}
	if _, due := k.refusals.Admit(time.Now(), maxRefusals, refusalPeriod); due {
		k.o.Logger.Warn("a request to join was refused", "remote-addr", conn.RemoteAddr().String(), "error", err.Error())
	}
}

func (k *Keeper) answerMachine(ctx context.Context, r request) (resp response, err error) {
	switch {
	case r.Exchange != nil:
		return k.answerExchange(r.Exchange)
	case r.Swap != nil:
		resp.Swapped, err = k.swap(ctx, r.Swap.Old, r.Swap.New)
	case r.Describe != nil && k.o.Describe != nil:
		resp.Description = new(k.o.Describe(ctx, *r.Describe))
	case r.Read:
		var all *trust.Record
		if resp.Logged, all, err = k.read(ctx); err == nil {
			resp.Record = all.Encode()
		}
	default:
		err = errors.New("the server does not know this call: run the same version of Keelson on all machines")
	}
	return resp, err
}

func (k *Keeper) answerExchange(r *exchangeRequest) (resp response, _ error) {
	other, err := trust.Decode(r.Record)
	if err == nil && other != nil {
		err = k.learn(other)
	}
	if err != nil {
		return resp, err
	}
	known := k.known.Load()
	if own := known.Encode(); own != r.Record && trust.Fingerprint([]byte(own)) != r.Fingerprint {
		resp.Record = own
	}
	if !r.Report {
		return resp, nil
	}
	resp.Report = &Report{Uses: k.uses(known)}
	if c, failing := k.Failure(); failing {
		resp.Report.Failure = c.Text
	}
	if log := k.log.Load(); log != nil {
		_, resp.Report.Members = (*log).Latest()
	}
	return resp, nil
}

// answerNewcomer answers one step of a join. The check changes nothing, the claim binds the token to the newcomer's key, and the enrollment
// adds the machine to the record. Each step may be repeated, because its response may be lost.
func (k *Keeper) answerNewcomer(ctx context.Context, j *joinRequest) (resp response, _ error) {
	id := j.Machine.ID()
	judge := func(r *trust.Record) error {
		if r.Trusts(id) { // the response to an earlier enrollment was lost
			resp.Outlook = k.outlook(r, id)
			resp.Outlook.Lost = resp.Outlook.Replaces
			return checkSame(r.Machines[id], j.Machine)
		}
		if err := r.Claim(j.Secret, id, k.system.Now()); err != nil {
			return err
		}
		after, err := k.withNewcomer(ctx, r, j.Machine)
		if err != nil {
			return err
		}
		resp.Outlook = k.outlook(after, id)
		if old, replaces := r.Named(j.Machine.Name); replaces {
			if resp.Outlook.Lost = k.absences.lost(old.ID()); j.OnlyLost && !resp.Outlook.Lost && j.Step != stepCheck {
				return fmt.Errorf("the machine %s at %s has just joined or responded. Choose another name with --name", old.Name, old.ForMachines())
			}
		}
		if j.Step == stepEnroll {
			*r = *after
		}
		return nil
	}
	var r *trust.Record
	var err error
	if j.Step == stepClaim || j.Step == stepEnroll {
		r, err = change(ctx, k, judge)
	} else if _, r, err = k.read(ctx); err == nil {
		err = judge(r)
	}
	switch {
	case err != nil:
		return resp, err
	case j.ProbePorts && j.Step == stepCheck && k.o.Describe != nil:
		resp.Description = new(k.o.Describe(ctx, Question{Newcomer: &j.Machine}))
	case j.Step == stepEnroll:
		clear(r.Invitations)
		resp.Record = r.Encode()
	case j.Step == stepClaim && k.o.Settings != nil:
		if resp.Settings, err = k.o.Settings(); err != nil {
			return resp, fmt.Errorf("the member cannot pass its settings on: %w", err)
		}
	}
	return resp, nil
}

func checkSame(recorded, m trust.Machine) error {
	if recorded.Name != m.Name {
		return fmt.Errorf("this machine has joined as %s already: give that name", recorded.Name)
	}
	return nil
}

// withNewcomer returns a new record that has the machine.
func (k *Keeper) withNewcomer(ctx context.Context, r *trust.Record, m trust.Machine) (*trust.Record, error) {
	if m.PeerURL == "" {
		return nil, errors.New("a newcomer needs a peer URL")
	}
	if old, replaces := r.Named(m.Name); replaces && k.answers(ctx, old) {
		return nil, fmt.Errorf("the machine %s still runs at %s. Choose another name with --name, or stop that machine first", old.Name, old.ForMachines())
	}
	if err := m.VouchedBy(k.keyID, k.key); err != nil {
		return nil, err
	}
	after := r.Clone()
	if err := after.Add(m); err != nil {
		return nil, err
	}
	ca, err := after.Unseal(k.keyID, k.seal)
	if err != nil {
		return nil, unavailable{err}
	}
	if err := after.CheckAddress(ca, m.Address); err != nil {
		return nil, err
	}
	return after, after.Share(ca)
}

// answers reports whether a machine runs, with its recorded key.
func (id *identity) answers(ctx context.Context, m trust.Machine) bool {
	conn, err := id.connect(ctx, contactOf(m))
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// Outlook says what becomes of a newcomer.
type Outlook struct {
	// Replaces is set if it takes the place of a machine with its name.
	Replaces bool `json:"replaces,omitempty"`
	// Lost is set if that machine has been silent for LostAfter, or is replaced already.
	Lost bool `json:"lost,omitempty"`
	// Votes is set unless it waits as a spare.
	Votes bool `json:"votes,omitempty"`
	// Machines counts the cluster's machines, the newcomer included.
	Machines int `json:"machines"`
}

func (k *Keeper) outlook(r *trust.Record, id string) *Outlook {
	own, list := r.Machines[id], r.MachineList(id)
	size := selfmanage.SizeFor(list.Staying, k.o.Witness)
	if log := k.log.Load(); log != nil { // an even number of members stays after an eviction
		_, members := (*log).Latest()
		size = max(size, min(len(members), list.Staying))
	}
	return &Outlook{Replaces: own.Place != own.Number, Votes: list.Peers.Rank(own.Name) < size, Machines: list.Staying}
}
