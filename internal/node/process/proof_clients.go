package process

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// This file shows that a new client could connect. The server knocks at its own sockets, and at the URLs that it advertises.
//
// Behind NAT a server may be unable to reach a URL that its clients can. So a failure counts as "not shown" if the URL has never
// worked from here, and mayBeTranslated sees signs of NAT. Every other failure breaks the promise.

var (
	errNameMissing  = errors.New("its certificate lacks the name")
	errNoServerAuth = errors.New("its certificate lacks the key usage serverAuth")
	errExpired      = errors.New("its certificate has expired")
	errOtherPort    = errors.New("that is this server's port for peers or metrics")
)

type clientURLSettings struct {
	machine                   machine.Machine
	tls                       config.TLS
	advertiseBound            bool
	listenURLs, advertiseURLs config.URLs
	otherURLs                 config.URLs // for peers and metrics
}

// clientProof has the state of that proof.
type clientProof struct {
	clientURLSettings
	// bound returns the server's sockets, and whether it takes clients on them.
	bound       func() (endpoints, bool)
	inContainer bool
	worked      map[clientTarget]bool
}

// clientTarget is a socket or an advertised URL.
type clientTarget struct {
	url, network, address string
	secure, advertised    bool
	name                  string // the host that the certificate must name, if any
}

func (a *assembly) proveClientURLs() condition.Proof {
	return newClientProof(clientURLSettingsOf(&a.opts, a.host), func() (endpoints, bool) { return a.front.endpoints, a.front.accepting.Load() })
}

// ServingProof returns the host's evidence for condition.Serves. It holds for all stores. Call Listen first.
func (h *Hosting) ServingProof() condition.Proof {
	urls := newClientProof(clientURLSettingsOf(&h.opts, h.host), func() (endpoints, bool) { return h.clients, true })
	own := certificateFiles{chains: []string{h.opts.ClientTLS.CertFile}}
	return func(ctx context.Context, effort condition.Effort) condition.Evidence {
		if own.anyInvalid() && !errors.Is(h.clients.checkTLS(), listen.ErrRenewalRefused) {
			return condition.KeptUnless(own.expiring()...)
		}
		return urls(ctx, effort)
	}
}

func newClientProof(s clientURLSettings, bound func() (endpoints, bool)) condition.Proof {
	p := &clientProof{clientURLSettings: s, bound: bound, inContainer: s.machine.Network == nil && inContainer(), worked: map[clientTarget]bool{}}
	return sparingly(p.prove, func() string { return "" })
}

func (p *clientProof) prove(ctx context.Context) condition.Evidence {
	sockets, accepting := p.bound()
	if !accepting {
		return condition.Evidence{State: condition.NotKnown, Text: "the server admits no clients yet"}
	}
	targets := append(targetsOf(sockets), p.advertised()...)
	errs := knockAll(ctx, targets, p.knock)
	all := []condition.Evidence{condition.KeptUnless()}
	hasPort := func(u url.URL) bool { return u.Port() == p.advertiseURLs[0].Port() }
	if !p.advertiseBound && p.advertisesDefault() && !slices.ContainsFunc(p.listenURLs, hasPort) {
		all = append(all, condition.Evidence{State: condition.NotShown, Text: "--advertise-client-urls has its default, but the server listens elsewhere"})
	}
	for i, t := range targets {
		switch err := errs[i]; {
		case err == nil:
			p.worked[t] = true
		case t.advertised && !p.worked[t] && p.mayBeTranslated(err):
			text := "the server cannot reach its own URL " + t.url + ", which may be due to NAT: " + describeKnock(err)
			all = append(all, condition.Evidence{State: condition.NotShown, Text: text})
		case outOfTime(ctx):
			all = append(all, knocksCutShort)
		default:
			all = append(all, condition.KeptUnless(urlUnusable(t.url, err, p.remedy(t, err))))
		}
	}
	return condition.Weigh(all...)
}

func targetsOf(sockets endpoints) (all []clientTarget) {
	for _, l := range sockets.grpcListeners() {
		u := l.URL()
		all = append(all, clientTarget{url: u.String(), network: l.Addr().Network(), address: cmp.Or(u.Host, l.Addr().String()), secure: secure(u)})
	}
	return all
}

// advertised returns nothing if the operator has not chosen the URLs, or could not know the port.
func (p *clientProof) advertised() (all []clientTarget) {
	anyPort := slices.ContainsFunc(p.listenURLs, func(u url.URL) bool { return !isSocket(u) && u.Port() == "0" })
	if p.advertiseBound || anyPort || p.advertisesDefault() {
		return nil
	}
	for _, u := range p.advertiseURLs {
		t := clientTarget{url: withoutSecrets(u.String()), network: "tcp", address: u.Host, secure: secure(u), advertised: true, name: certifiedHost(u)}
		if isSocket(u) {
			t.network, t.address = "unix", cmp.Or(u.Opaque, u.Host+u.Path)
		}
		all = append(all, t)
	}
	return all
}

func (p *clientProof) advertisesDefault() bool {
	return p.advertiseURLs.String() == config.Default().AdvertiseClientURLs.String()
}

func isSocket(u url.URL) bool { return strings.HasPrefix(u.Scheme, "unix") }

func (p *clientProof) knock(ctx context.Context, t clientTarget) error {
	conn, err := p.machine.Net().Dial(ctx, new(net.Dialer), t.network, t.address)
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
	switch {
	case err != nil, selfSigns(p.tls):
		return err
	case t.name != "" && leaf.VerifyHostname(t.name) != nil:
		return fmt.Errorf("%w %s", errNameMissing, t.name)
	case len(leaf.ExtKeyUsage) > 0 && !slices.ContainsFunc(leaf.ExtKeyUsage, allowsServing):
		return errNoServerAuth
	case time.Until(leaf.NotAfter) < 0 && !slices.ContainsFunc(readCertificates(p.tls.CertFile), leaf.Equal):
		return errExpired // certificate_expiring knows only the file
	}
	return nil
}

func allowsServing(u x509.ExtKeyUsage) bool {
	return u == x509.ExtKeyUsageServerAuth || u == x509.ExtKeyUsageAny
}

// reachesOtherPort reports whether a connection leads to this server's peer or metrics port. Both would answer a knock.
func (p *clientProof) reachesOtherPort(conn net.Conn) bool {
	from, _ := conn.LocalAddr().(*net.TCPAddr)
	to, _ := conn.RemoteAddr().(*net.TCPAddr)
	if from == nil || to == nil || !to.IP.IsLoopback() && !to.IP.Equal(from.IP) {
		return false
	}
	hasPort := func(u url.URL) bool { return u.Port() == strconv.Itoa(to.Port) }
	return !slices.ContainsFunc(p.listenURLs, hasPort) &&
		slices.ContainsFunc(p.otherURLs, hasPort)
}

// mayBeTranslated reports whether NAT can explain an error. That is so in a container that listens on all addresses, as with
// "docker run -p". It is also so for a silent public address, as in a cloud, unless the server listens only on loopback or public ones.
func (p *clientProof) mayBeTranslated(err error) bool {
	failed, ok := errors.AsType[*net.OpError](err)
	if !ok || failed.Op != "dial" || failed.Net == "unix" {
		return false
	}
	to, _ := failed.Addr.(*net.TCPAddr)
	silentPublic := to != nil && to.IP.IsGlobalUnicast() && !to.IP.IsPrivate() && timedOut(err)
	return slices.ContainsFunc(p.listenURLs, func(u url.URL) bool {
		ip := net.ParseIP(u.Hostname())
		everywhere := ip.IsUnspecified() || !isSocket(u) && u.Hostname() == ""
		return everywhere && p.inContainer || (everywhere || ip.IsPrivate()) && silentPublic
	})
}

// inContainer reports whether a container was started to run this process. A container that is used like a machine does not count.
func inContainer() bool {
	const lastEarlyPID = 100 // an init or an entrypoint script may come first
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return err == nil
	}
	marked := exists("/.dockerenv") || exists("/run/.containerenv")
	return os.Getpid() == 1 || os.Getenv("KUBERNETES_SERVICE_HOST") != "" || marked && os.Getpid() <= lastEarlyPID
}

func (p *clientProof) remedy(t clientTarget, err error) string {
	switch {
	case errors.Is(err, errNameMissing):
		return "Renew " + cmp.Or(p.tls.CertFile, "the certificate") + " with that name, or restart with the right --advertise-client-urls"
	case errors.Is(err, errNoServerAuth), errors.Is(err, errExpired):
		return "Renew " + cmp.Or(p.tls.CertFile, "the certificate")
	case t.advertised:
		return "Restart with the right --advertise-client-urls and --listen-client-urls. If they are right, fix DNS or the firewall"
	case timedOut(err):
		return moreFilesRemedy + ". If it has few connections, fix this machine's firewall"
	case t.network == "unix":
		return "Make sure that its directory exists. Then restart the server, which creates the socket again"
	}
	return "Fix this machine's addresses or firewall, or the server's TLS flags"
}
