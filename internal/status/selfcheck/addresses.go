package selfcheck

import (
	"net/netip"
	"os"
	"slices"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/remedy"
)

// addresses has the IP addresses of a machine, without those of its loopback. Each has the length of its network.
type addresses []netip.Prefix

// addressesOf returns false if the machine cannot list its addresses, as in some sandboxes.
func addressesOf(m machine.Machine) (_ addresses, known bool) {
	all, err := m.Addresses()
	return slices.DeleteFunc(all, func(p netip.Prefix) bool { return !p.Addr().IsGlobalUnicast() }), err == nil
}

// lacks reports whether an address belongs to a network, and not to this machine.
func (a addresses) lacks(ip netip.Addr) bool {
	return ip.IsGlobalUnicast() && !slices.ContainsFunc(a, func(p netip.Prefix) bool { return p.Addr() == ip })
}

// isNear reports whether an address is in one of the machine's networks.
func (a addresses) isNear(ip netip.Addr) bool {
	return slices.ContainsFunc(a, func(p netip.Prefix) bool { return p.Contains(ip) })
}

func (a addresses) anyPrivate() bool {
	return slices.ContainsFunc(a, func(p netip.Prefix) bool { return p.Addr().IsPrivate() })
}

func (a addresses) describe() string {
	const most = 5 // a node of Kubernetes may have hundreds
	var all []string
	for _, p := range a[:min(len(a), most)] {
		all = append(all, p.Addr().String())
	}
	switch {
	case len(all) == 0:
		return "no address on any network"
	case len(a) > most:
		all = append(all, "others")
	}
	return remedy.List(all)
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
