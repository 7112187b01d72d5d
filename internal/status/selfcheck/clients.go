package selfcheck

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file shows that a new client could connect. The server probes its own sockets, and at the URLs that it advertises.
//
// Behind NAT a server may be unable to reach a URL that its clients can. So a failure counts as "not shown" if the URL has never
// worked from here, and mayBeTranslated sees signs of NAT. Every other failure breaks the promise, unless the probe was only late.

var (
	errNameMissing  = errors.New("its certificate lacks the name")
	errNoServerAuth = errors.New("its certificate lacks the key usage serverAuth")
	errExpired      = errors.New("its certificate has expired")
	errOtherPort    = errors.New("that is this server's port for peers or metrics")
)

// clientProof has the state of that proof.
type clientProof struct {
	flags *config.Options
	// advertiseBound is set if the server advertises its sockets, and not the URLs in its flags.
	advertiseBound bool
	// bound returns the server's sockets, and whether it takes clients on them.
	bound       func() (front.Endpoints, bool)
	inContainer bool
	own         *ownAddresses
	// members returns the store's servers.
	members func() []*pb.Member
	// atLimit reports whether the server takes no further connection.
	atLimit func() bool
	// worked has the targets that have ever answered, slow those whose last probe was late, and mute those that were late at a long probe too.
	worked, slow, mute map[clientTarget]bool
}

// clientTarget is a socket or an advertised URL.
type clientTarget struct {
	url, network, address string
	secure, advertised    bool
	name                  string // the host that the certificate must name, if any
}

func (t clientTarget) host() string {
	host, _, _ := net.SplitHostPort(t.address) // a socket's path has none
	return host
}

func (t clientTarget) hasIP() bool { return ipOf(t.host()).IsValid() }

// ip returns the address at which a probe has failed. It is invalid if that is not known.
func (t clientTarget) ip(err error) netip.Addr {
	if failed, ok := errors.AsType[*net.OpError](err); ok && !t.hasIP() {
		if to, ok := failed.Addr.(*net.TCPAddr); ok && to != nil {
			return to.AddrPort().Addr().Unmap()
		}
	}
	return ipOf(t.host())
}

func newClientProof(flags *config.Options, bound func() (front.Endpoints, bool)) *clientProof {
	return &clientProof{
		flags: flags, bound: bound, inContainer: flags.Machine.Network == nil && inContainer(),
		own: newOwnAddresses(flags.Machine), members: func() []*pb.Member { return nil }, atLimit: func() bool { return false },
		worked: map[clientTarget]bool{}, slow: map[clientTarget]bool{}, mute: map[clientTarget]bool{},
	}
}

// bySetUp reports whether keelson init or keelson join has set the server up.
func (p *clientProof) bySetUp() bool { return p.flags.PKIDir != "" }

func (p *clientProof) proof() condition.Proof {
	return sparingly(p.prove, func() string { return fmt.Sprint(p.own.refresh(), p.atLimit()) })
}

func (p *clientProof) prove(ctx context.Context) condition.Evidence {
	sockets, accepting := p.bound()
	if !accepting {
		return condition.Evidence{State: condition.NotKnown, Text: "the server admits no clients yet"}
	}
	targets := append(targetsOf(sockets), p.advertised()...)
	own := len(targetsOf(sockets))
	round := probeRound[clientTarget]{p.flags.Machine, probeTimeout, p.probe}
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) > longProbeTimeout &&
		slices.ContainsFunc(targets, func(t clientTarget) bool { return p.slow[t] && !p.mute[t] }) {
		round.within = longProbeTimeout
	}
	errs := round.run(ctx, targets)
	all := []condition.Evidence{condition.KeptUnless()}
	hasPort := func(u url.URL) bool { return u.Port() == p.flags.AdvertiseClientURLs[0].Port() }
	if !p.advertiseBound && p.advertisesDefault() && !slices.ContainsFunc(p.flags.ListenClientURLs, hasPort) {
		all = append(all, condition.Evidence{State: condition.NotShown, Text: "the advertised client URL has its default, but the server listens elsewhere"})
	}
	// Only a prompt server shows that a silent URL leads somewhere else.
	patient := round.within == longProbeTimeout && !slices.ContainsFunc(errs[:own], late)
	for i, t := range targets {
		err := errs[i]
		p.worked[t] = p.worked[t] || err == nil
		if !errors.Is(err, errStarved) && !outOfTime(ctx) {
			p.slow[t] = late(err)
			p.mute[t] = late(err) && (p.mute[t] || patient)
		}
		if err != nil {
			all = append(all, p.judge(ctx, t, err))
		}
	}
	return condition.Weigh(all...)
}

// judge returns the evidence of a failed probe.
func (p *clientProof) judge(ctx context.Context, t clientTarget, err error) condition.Evidence {
	ip := t.ip(err)
	switch {
	case late(err) && p.atLimit():
		return condition.KeptUnless(urlUnusable(t.url, errAtLimit, nil))
	case p.hasLost(ip, t) && (failedDial(err) != nil || !late(err)) && !outOfFiles(err):
		return condition.KeptUnless(p.lostAddress(ip, t))
	case t.advertised && !p.worked[t] && p.mayBeTranslated(err) && (p.inContainer || !p.own.isNear(ip)):
		text := "the server cannot reach its own URL " + t.url + ", which may be due to NAT: " + describeProbe(err)
		return condition.Evidence{State: condition.NotShown, Text: text}
	case outOfTime(ctx):
		return probesCutShort
	case late(err) && (!p.mute[t] || errors.Is(err, errStarved)):
		return lateProbe(t.url, err)
	}
	c := urlUnusable(t.url, err, p.plan(t, err))
	if failedDial(err) != nil && p.own.lacks(ip) {
		c.Text += fmt.Sprintf(", and %s is not an address of this machine, which has %s", ip, p.own)
	}
	return condition.KeptUnless(c)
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
	if p.advertiseBound || anyPort || p.advertisesDefault() {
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

func (p *clientProof) advertisesDefault() bool {
	return p.flags.AdvertiseClientURLs.String() == config.Default().AdvertiseClientURLs.String()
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
	switch {
	case err != nil, p.flags.ClientTLS.SelfSigns():
		return err
	case t.name != "" && leaf.VerifyHostname(t.name) != nil:
		return fmt.Errorf("%w %s", errNameMissing, t.name)
	case len(leaf.ExtKeyUsage) > 0 && !slices.ContainsFunc(leaf.ExtKeyUsage, allowsServing):
		return errNoServerAuth
	case time.Until(leaf.NotAfter) < 0 && !slices.ContainsFunc(front.ReadCertificates(p.flags.ClientTLS.CertFile), leaf.Equal):
		return errExpired // certificate_expiring knows only the file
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

// mayBeTranslated reports whether NAT can explain an error. That is so in a container that listens on all addresses, as with
// "docker run -p". It is also so for a silent public address, as in a cloud, unless the server listens only on loopback or public ones.
func (p *clientProof) mayBeTranslated(err error) bool {
	failed := failedDial(err)
	if failed == nil || failed.Net == "unix" {
		return false
	}
	to, _ := failed.Addr.(*net.TCPAddr)
	silentPublic := to != nil && to.IP.IsGlobalUnicast() && !to.IP.IsPrivate() && timedOut(err)
	return slices.ContainsFunc(p.flags.ListenClientURLs, func(u url.URL) bool {
		ip := net.ParseIP(u.Hostname())
		everywhere := ip.IsUnspecified() || !front.IsSocket(u) && u.Hostname() == ""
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

func (p *clientProof) plan(t clientTarget, err error) remedy.Plan {
	certificate := cmp.Or(config.AbsoluteIfSet(p.flags.ClientTLS.CertFile), "the certificate")
	renew := func(with string) remedy.Step { return remedy.Renew(certificate, with).Noting(health.NoRestart) }
	ip := t.ip(err)
	switch {
	case errors.Is(err, errNameMissing):
		return remedy.If("clients use that name", renew("a certificate that also names "+t.name)).OrIf("the name is wrong", p.advertise(t, "URL")...)
	case errors.Is(err, errNoServerAuth):
		return remedy.Do(renew("a certificate with the key usage serverAuth"))
	case errors.Is(err, errExpired):
		return remedy.Do(renew(""))
	case failedLookup(err) != nil:
		return remedy.If("the name is right", remedy.Resolve(t.host(), "this machine")).OrIf("it is wrong", p.advertise(t, "URL")...)
	case !t.advertised && t.network == "unix":
		restart := remedy.Restart().Noting("it creates the socket again")
		if _, err := os.Stat(filepath.Dir(t.address)); err != nil {
			return remedy.Do(remedy.PutBack(config.AbsoluteIfSet(filepath.Dir(t.address))), restart)
		}
		return remedy.Do(restart)
	case keptOut(err) && (!t.advertised || p.own.has(ip) && p.listensAt(ip, t)):
		return remedy.Do(remedy.Open(t.address, "the clients and the server itself").Noting("the server listens there, so a firewall keeps them out"))
	case !t.advertised:
		return remedy.Do(CorrectSettings(p.flags), remedy.Restart())
	case p.own.has(ip) || t.network == "unix" || errors.Is(err, errOtherPort):
		return p.matchListener(t, ip)
	}
	plan := remedy.If("a load balancer or a proxy has that address", remedy.Redirect("it", p.directURL(ip)))
	if failedDial(err) != nil && p.own.lacks(ip) {
		return plan.Or(p.regain(ip, t))
	}
	return plan.OrIf("the URL is wrong", p.advertise(t, "URL")...)
}

// listensAt reports whether the server has a socket for clients at one of its own addresses, with a target's port.
func (p *clientProof) listensAt(ip netip.Addr, t clientTarget) bool {
	_, port, _ := net.SplitHostPort(t.address)
	return slices.ContainsFunc(p.flags.ListenClientURLs, func(u url.URL) bool { return u.Port() == port && covers(u, ip) })
}

// covers reports whether a listening URL takes connections to an address of this machine.
func covers(u url.URL, ip netip.Addr) bool {
	bound := ipOf(u.Hostname())
	return !front.IsSocket(u) && (u.Hostname() == "" || bound.IsUnspecified() || bound == ip || u.Hostname() == "localhost" && ip.IsLoopback())
}

// matchListener returns the plan for an advertised URL of this machine that fits none of the server's sockets.
func (p *clientProof) matchListener(t clientTarget, ip netip.Addr) remedy.Plan {
	i := slices.IndexFunc(p.flags.ListenClientURLs, func(u url.URL) bool { return covers(u, ip) })
	switch {
	case t.network == "unix":
		return remedy.Do(p.advertise(t, "URL")...)
	case i >= 0:
		if fitting := p.flags.ListenClientURLs[i].Scheme + "://" + net.JoinHostPort(t.host(), p.flags.ListenClientURLs[i].Port()); fitting != t.url {
			return remedy.Do(p.advertise(t, fitting)...)
		}
		return remedy.Do(remedy.StopOther("the program or the rule that intercepts connections to " + t.address))
	}
	scheme, _, _ := strings.Cut(t.url, ":")
	_, port, _ := net.SplitHostPort(t.address)
	more := shown(p.flags.ListenClientURLs) + "," + scheme + "://" + net.JoinHostPort(cmp.Or(ip, netip.IPv4Unspecified()).String(), port)
	return remedy.If("clients should reach the server there", remedy.Set("listen-client-urls", more), remedy.Restart()).
		OrIf("the URL is wrong", p.advertise(t, "URL")...)
}

// advertise returns the steps that replace one of the advertised URLs.
func (p *clientProof) advertise(t clientTarget, instead string) []remedy.Step {
	all := strings.Split(shown(p.flags.AdvertiseClientURLs), ",")
	if i := slices.Index(all, t.url); i >= 0 {
		all[i] = instead
	}
	set := remedy.Set("advertise-client-urls", strings.Join(all, ","))
	if instead == "URL" {
		set.Note = "the server listens on " + shown(p.flags.ListenClientURLs)
	}
	return []remedy.Step{set, remedy.Restart()}
}

// directURL returns a URL at which a proxy at some address would reach the server.
func (p *clientProof) directURL(proxy netip.Addr) string {
	own := p.own.successor(proxy)
	if i := slices.IndexFunc(p.flags.ListenClientURLs, func(u url.URL) bool { return covers(u, own) }); own.IsValid() && i >= 0 {
		return p.flags.ListenClientURLs[i].Scheme + "://" + net.JoinHostPort(own.String(), p.flags.ListenClientURLs[i].Port())
	}
	return "this server"
}
