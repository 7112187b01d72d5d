package selfcheck

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file tests whether a new client could connect. The server probes its own sockets, and the URLs that it advertises.
// It reports each failed probe as it was, unless NAT may hide the URL from the server: see mayBeTranslated.

var (
	errCertificate = errors.New("the server's certificate")
	errOtherPort   = errors.New("that is this server's port for peers or metrics")
)

// clientProof has the state of that test.
type clientProof struct {
	flags *config.Options
	// advertiseBound is set if the server advertises its sockets, and not the URLs in its flags.
	advertiseBound bool
	// bound returns the server's sockets, and whether it takes clients on them.
	bound func() (front.Endpoints, bool)
	// atLimit reports whether the server takes no further connection.
	atLimit     func() bool
	inContainer bool
	// atStart has the machine's addresses at the start of the server.
	atStart addresses
	// worked has the targets that have ever answered.
	worked map[clientTarget]bool
	// slow is set if a probe of the last round was late, and mute if one was late in a long round too.
	slow, mute bool
}

// clientTarget is a socket or an advertised URL.
type clientTarget struct {
	url, network, address string
	secure, advertised    bool
	name                  string // the host that the certificate must name, if any
}

// ip returns the address at which a probe has failed. It is invalid if that is not known.
func (t clientTarget) ip(err error) netip.Addr {
	if failed := failedDial(err); failed != nil {
		if to, ok := failed.Addr.(*net.TCPAddr); ok && to != nil {
			return to.AddrPort().Addr().Unmap()
		}
	}
	to, _ := netip.ParseAddrPort(t.address) // a name or a path has none
	return to.Addr().Unmap()
}

func newClientProof(flags *config.Options, bound func() (front.Endpoints, bool)) *clientProof {
	p := &clientProof{flags: flags, bound: bound, atLimit: func() bool { return false }, worked: map[clientTarget]bool{}}
	p.inContainer = flags.Machine.Network == nil && inContainer()
	p.atStart, _ = addressesOf(flags.Machine)
	return p
}

func (p *clientProof) proof() condition.Proof {
	return sparingly(p.prove, func() string {
		own, _ := addressesOf(p.flags.Machine)
		return fmt.Sprint(own, p.atLimit())
	})
}

func (p *clientProof) prove(ctx context.Context) condition.Evidence {
	sockets, accepting := p.bound()
	if !accepting {
		return condition.Evidence{State: condition.NotKnown, Text: "the server admits no clients yet"}
	}
	targets := append(targetsOf(sockets), p.advertised()...)
	round := probeRound[clientTarget]{p.flags.Machine, probeTimeout, p.probe}
	if deadline, _ := ctx.Deadline(); p.slow && !p.mute && time.Until(deadline) > longProbeTimeout {
		round.within = longProbeTimeout
	}
	errs, ok := round.run(ctx, targets)
	if !ok {
		return probesCutShort
	}
	p.slow = slices.ContainsFunc(errs, late)
	p.mute = p.slow && (p.mute || round.within == longProbeTimeout)
	all := []condition.Evidence{condition.KeptUnless()}
	for i, t := range targets {
		switch err := errs[i]; {
		case err == nil:
			p.worked[t] = true
		case p.mayBeTranslated(t, err): // only a client can test that URL
		case late(err) && p.atLimit():
			all = append(all, condition.KeptUnless(urlUnusable(t.url, errAtLimit)))
		case late(err) && !p.mute:
			all = append(all, lateProbe(t.url))
		default:
			all = append(all, condition.KeptUnless(p.failure(t, err)))
		}
	}
	return condition.Weigh(all...)
}

// mayBeTranslated reports whether clients may reach a URL through NAT, although the server cannot. That is possible in a container, as with
// "docker run -p", and for a silent public address of a machine in a private network, as in a cloud.
//
// No NAT lies between a machine and its own networks. Without that rule, an address that DHCP has taken away would pass for a translated one
// after the next start.
func (p *clientProof) mayBeTranslated(t clientTarget, err error) bool {
	own, _ := addressesOf(p.flags.Machine)
	ip := t.ip(err)
	direct := p.worked[t] || own.isNear(ip) || p.atStart.isNear(ip)
	if direct || !t.advertised || t.network == "unix" || failedDial(err) == nil || !slices.ContainsFunc(p.flags.ListenClientURLs, isOnNetwork) {
		return false
	}
	silentPublic := ip.IsGlobalUnicast() && !ip.IsPrivate() && timedOut(err)
	return p.inContainer || silentPublic && own.anyPrivate()
}

// isOnNetwork reports whether a listening URL takes connections from other machines.
func isOnNetwork(u url.URL) bool {
	return !front.IsSocket(u) && u.Hostname() != "localhost" && !net.ParseIP(u.Hostname()).IsLoopback()
}

// failure returns the condition for a failed probe, with what the server knows about the address.
func (p *clientProof) failure(t clientTarget, err error) condition.Condition {
	c, ip := urlUnusable(t.url, err), t.ip(err)
	switch own, known := addressesOf(p.flags.Machine); {
	case outOfFiles(err):
	case errors.Is(err, errCertificate):
		if p.flags.PKIDir == "" { // the keeper writes its own files
			c.Plan = remedy.Do(remedy.Renew(config.AbsoluteIfSet(p.flags.ClientTLS.CertFile), "a certificate without that fault"))
		}
	case known && own.lacks(ip):
		c.Text += fmt.Sprintf(". %s is not an address of this machine, which has %s", ip, own.describe())
	case !t.advertised && errors.Is(err, fs.ErrNotExist):
		if _, err := os.Stat(filepath.Dir(t.address)); err == nil { // without that directory the server would not start again
			c.Plan = remedy.Do(remedy.Restart().Noting("it creates the socket again"))
		}
	default:
		c.Text += ". The server listens on " + withoutSecrets(p.flags.ListenClientURLs.Strings()...)
	}
	return c
}

func targetsOf(sockets front.Endpoints) (all []clientTarget) {
	for _, l := range sockets.GRPCListeners() {
		u := l.URL()
		all = append(all, clientTarget{url: u.String(), network: l.Addr().Network(), address: cmp.Or(u.Host, l.Addr().String()), secure: front.Secure(u)})
	}
	return all
}

// advertised returns nothing if the operator has not chosen the URLs, or could not know the port.
func (p *clientProof) advertised() (all []clientTarget) {
	anyPort := slices.ContainsFunc(p.flags.ListenClientURLs, func(u url.URL) bool { return !front.IsSocket(u) && u.Port() == "0" })
	isDefault := p.flags.AdvertiseClientURLs.String() == config.Default().AdvertiseClientURLs.String()
	if p.advertiseBound || anyPort || isDefault {
		return nil
	}
	for _, u := range p.flags.AdvertiseClientURLs {
		t := clientTarget{url: withoutSecrets(u.String()), network: "tcp", address: u.Host, secure: front.Secure(u), advertised: true, name: front.CertifiedHost(u)}
		if front.IsSocket(u) {
			t.network, t.address = "unix", cmp.Or(u.Opaque, u.Host+u.Path)
		}
		all = append(all, t)
	}
	return all
}

func (p *clientProof) probe(ctx context.Context, t clientTarget) error {
	conn, err := p.flags.Machine.Net().Dial(ctx, new(net.Dialer), t.network, t.address)
	if err != nil {
		return err
	}
	defer conn.Close()
	if t.advertised && p.reachesOtherPort(conn) {
		return errOtherPort
	}
	if !t.secure {
		return greet(ctx, conn)
	}
	leaf, err := peekCertificate(ctx, conn, t.name)
	if err != nil || p.flags.ClientTLS.SelfSigns() {
		return err
	}
	whose := errors.New("the certificate there") // of a proxy or of another machine, for example
	if slices.ContainsFunc(front.ReadCertificates(p.flags.ClientTLS.CertFile), leaf.Equal) {
		whose = errCertificate
	}
	switch {
	case t.name != "" && leaf.VerifyHostname(t.name) != nil:
		return fmt.Errorf("%w lacks the name %s", whose, t.name)
	case len(leaf.ExtKeyUsage) > 0 && !slices.ContainsFunc(leaf.ExtKeyUsage, allowsServing):
		return fmt.Errorf("%w lacks the key usage serverAuth", whose)
	case time.Until(leaf.NotAfter) < 0 && whose != errCertificate: // certificate_expiring reports the file
		return fmt.Errorf("%w has expired", whose)
	}
	return nil
}

func allowsServing(u x509.ExtKeyUsage) bool {
	return u == x509.ExtKeyUsageServerAuth || u == x509.ExtKeyUsageAny
}

// reachesOtherPort reports whether a connection leads to this server's peer or metrics port. Both would answer a probe.
func (p *clientProof) reachesOtherPort(conn net.Conn) bool {
	from, _ := conn.LocalAddr().(*net.TCPAddr)
	to, _ := conn.RemoteAddr().(*net.TCPAddr)
	if from == nil || to == nil || !to.IP.IsLoopback() && !to.IP.Equal(from.IP) {
		return false
	}
	hasPort := func(u url.URL) bool { return u.Port() == strconv.Itoa(to.Port) }
	return !slices.ContainsFunc(p.flags.ListenClientURLs, hasPort) &&
		slices.ContainsFunc(slices.Concat(p.flags.ListenPeerURLs, p.flags.ListenMetricsURLs), hasPort)
}
