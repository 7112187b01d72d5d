package selfcheck

import (
	"crypto/x509"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file notices that a server's address is no longer its machine's, as after a new lease from DHCP.
//
// A foreign address alone is no fault: NAT, a container's port and a load balancer have one, and so has a virtual IP that has moved.
// So the address is examined only after a probe of it has failed.

// ownAddresses has the IP addresses of a machine, without those of its loopback.
type ownAddresses struct {
	machine machine.Machine
	// known is false if the machine cannot list its addresses.
	known bool
	now   []netip.Prefix
	// first has the addresses at the server's start, and seen all that the machine has had since then.
	first []netip.Prefix
	seen  map[netip.Addr]bool
}

func newOwnAddresses(m machine.Machine) *ownAddresses {
	a := &ownAddresses{machine: m, seen: map[netip.Addr]bool{}}
	a.refresh()
	a.first = a.now
	return a
}

// refresh returns a text that changes with the addresses.
func (a *ownAddresses) refresh() string {
	all, err := a.machine.Addresses()
	a.known = err == nil
	a.now = slices.DeleteFunc(all, func(p netip.Prefix) bool { return !p.Addr().IsGlobalUnicast() })
	if len(a.seen) > maxSeenAddresses { // IPv6 makes temporary ones
		maps.DeleteFunc(a.seen, func(ip netip.Addr, _ bool) bool { return !hasAddress(a.first, ip) })
	}
	for _, p := range a.now {
		a.seen[p.Addr()] = true
	}
	return fmt.Sprint(a.now)
}

const maxSeenAddresses = 10_000

func hasAddress(all []netip.Prefix, ip netip.Addr) bool {
	return slices.ContainsFunc(all, func(p netip.Prefix) bool { return p.Addr() == ip })
}

func (a *ownAddresses) has(ip netip.Addr) bool {
	return ip.IsLoopback() || ip.IsUnspecified() || hasAddress(a.now, ip)
}

// lacks reports whether an address is surely not this machine's.
func (a *ownAddresses) lacks(ip netip.Addr) bool {
	return a.known && ip.IsGlobalUnicast() && !a.has(ip)
}

// isNear reports whether an address is in one of the machine's networks.
func (a *ownAddresses) isNear(ip netip.Addr) bool {
	return slices.ContainsFunc(a.now, func(p netip.Prefix) bool { return p.Contains(ip) })
}

// successor returns the address that has most likely taken the place of another. It is invalid if the machine has none of that family.
func (a *ownAddresses) successor(old netip.Addr) netip.Addr {
	isNew := func(p netip.Prefix) bool { return !hasAddress(a.first, p.Addr()) }
	for _, fits := range []func(netip.Prefix) bool{
		func(p netip.Prefix) bool { return p.Contains(old) && isNew(p) },
		func(p netip.Prefix) bool { return p.Contains(old) },
		isNew,
		func(netip.Prefix) bool { return true },
	} {
		if i := slices.IndexFunc(a.now, func(p netip.Prefix) bool { return p.Addr().Is6() == old.Is6() && fits(p) }); i >= 0 {
			return a.now[i].Addr()
		}
	}
	return netip.Addr{}
}

func (a *ownAddresses) String() string {
	const most = 5 // a node of Kubernetes may have hundreds
	var all []string
	for _, p := range a.now[:min(len(a.now), most)] {
		all = append(all, p.Addr().String())
	}
	switch {
	case len(all) == 0:
		return "no address on any network"
	case len(a.now) > most:
		all = append(all, "others")
	}
	return remedy.List(all)
}

// hasLost reports whether an address is known to have been this machine's. Before the start, that is so for an address that keelson init
// or keelson join has accepted: they refuse a foreign one that is private, or that is in one of the machine's networks.
func (p *clientProof) hasLost(ip netip.Addr, t clientTarget) bool {
	checkedAtSetUp := p.bySetUp() && !p.inContainer && t.hasIP() && (ip.IsPrivate() || p.own.isNear(ip))
	return p.own.lacks(ip) && (p.own.seen[ip] || checkedAtSetUp)
}

// lostAddress returns the condition for a target whose address the machine has lost.
func (p *clientProof) lostAddress(old netip.Addr, t clientTarget) condition.Condition {
	return condition.Condition{
		Name: condition.URLUnusable,
		Text: fmt.Sprintf("clients cannot reach %s, because %s is no longer an address of this machine, which has %s", t.url, old, p.own),
		Plan: p.regain(old, t),
	}
}

// regain returns the ways to make a target lead to this machine again.
func (p *clientProof) regain(old netip.Addr, t clientTarget) remedy.Plan {
	assign := remedy.Assign(old.String()).Noting("with DHCP, only a reservation keeps the address from changing again")
	plan, next := remedy.If("no other machine uses "+old.String(), assign), p.own.successor(old)
	member := p.memberFlags()
	keeps := "this machine keeps " + next.String()
	switch {
	case !next.IsValid():
		return plan
	case !t.hasIP():
		return plan.OrIf(keeps, remedy.Resolve(t.host(), next.String()))
	case p.bySetUp() && p.isMemberAt(next): // the record of machines refuses that address
		return plan.Noting("The cluster knows another machine by " + next.String() + `. "Change an address" in docs/every-day/members.md says how to swap two`)
	case member.Peers == "" && len(p.members()) > 1 && usesHost(member.AdvertisePeerURLs, old):
		assign.Note += ". The other members know this one by that address, and docs/advanced/by-hand.md#change-the-members says how to change it"
		return remedy.Do(assign)
	}
	return plan.OrIf(keeps, p.move(old, next, t)...)
}

// memberFlags returns the flags about peers. They are empty with --datastore, which ignores them, so that no plan changes them.
func (p *clientProof) memberFlags() *config.Options {
	if p.flags.HasFiles() {
		return p.flags
	}
	return new(config.Options)
}

func (p *clientProof) isMemberAt(ip netip.Addr) bool {
	return slices.ContainsFunc(p.members(), func(m *pb.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && ipOf(u.Hostname()) == ip
		})
	})
}

func usesHost(urls config.URLs, ip netip.Addr) bool {
	return slices.ContainsFunc(urls, func(u url.URL) bool { return ipOf(u.Hostname()) == ip })
}

// ipOf returns an invalid address for a name.
func ipOf(host string) netip.Addr {
	ip, _ := netip.ParseAddr(host)
	return ip.Unmap()
}

// move returns the steps that give the server another address.
func (p *clientProof) move(old, next netip.Addr, t clientTarget) (steps []remedy.Step) {
	member := p.memberFlags()
	moved := strings.NewReplacer("//"+net.JoinHostPort(old.String(), ""), "//"+net.JoinHostPort(next.String(), "")).Replace
	set := func(setting, value string, machines ...string) {
		if moved(value) != value {
			steps = append(steps, remedy.Set(setting, moved(value)).On(machines...))
		}
	}
	renew := func(files config.TLS, advertised config.URLs) {
		lacksNext := func(chain []*x509.Certificate) bool {
			return len(chain) > 0 && chain[0].VerifyHostname(next.String()) != nil
		}
		step := remedy.Renew(config.AbsoluteIfSet(files.CertFile), "a certificate that also names "+next.String())
		if !p.bySetUp() && !files.SelfSigns() && usesHost(advertised, old) && lacksNext(front.ReadCertificates(files.CertFile)) {
			steps = append(steps, step)
		}
	}
	renew(p.flags.ClientTLS, p.flags.AdvertiseClientURLs)
	if member.PeerTLS.CertFile != p.flags.ClientTLS.CertFile {
		renew(member.PeerTLS, member.AdvertisePeerURLs)
	}
	set("advertise-client-urls", shown(p.flags.AdvertiseClientURLs))
	set("listen-client-urls", shown(p.flags.ListenClientURLs))
	set("listen-client-http-urls", shown(p.flags.ListenClientHTTPURLs))
	set("listen-metrics-urls", shown(p.flags.ListenMetricsURLs))
	set("initial-advertise-peer-urls", shown(member.AdvertisePeerURLs))
	set("listen-peer-urls", shown(member.ListenPeerURLs))
	restart := remedy.Restart()
	switch {
	case p.bySetUp(): // the server tells the other machines
	case member.Peers == "":
		set("initial-cluster", member.InitialCluster)
	case len(p.members()) > 1 && moved(member.Peers) != member.Peers:
		set("peers", member.Peers, remedy.AllServers)
		restart = restart.On(remedy.AllServers).Noting("the server with the new address must be the last")
	default:
		set("peers", member.Peers)
	}
	return append(steps, restart, remedy.Redirect("the clients", moved(t.url)))
}

// shown returns the value of a setting for a plan.
func shown(urls config.URLs) string {
	all := urls.Strings()
	for i := range all {
		all[i] = withoutSecrets(all[i])
	}
	return strings.Join(all, ",")
}
