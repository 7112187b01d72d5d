package setupcmd

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	defaultPort = 2379
	loopback    = "127.0.0.1"
	lookupTime  = 5 * time.Second
)

// address is the value of --address. The port is that of the clients.
type address struct {
	host string
	port int
}

var hostName = regexp.MustCompile(`^([a-z0-9_][a-z0-9_-]*\.)*[a-z0-9_-]*[a-z][a-z0-9_-]*$`)

func parseAddress(text string) (address, error) {
	a := address{host: text, port: defaultPort}
	if strings.Contains(text, "/") {
		return a, errors.New("give only a host and perhaps a port, such as 10.0.0.1 or a.example:2379")
	}
	if host, port, err := net.SplitHostPort(text); err == nil {
		a.host = host
		if a.port, err = strconv.Atoi(port); err != nil || a.port < 1 || a.port >= math.MaxUint16 {
			return a, fmt.Errorf("the port must be from 1 to 65534, not %q", port)
		}
	}
	a.host = strings.ToLower(a.host)
	ip, err := netip.ParseAddr(strings.TrimSuffix(strings.TrimPrefix(a.host, "["), "]"))
	switch ip = ip.Unmap(); {
	case err != nil && !hostName.MatchString(a.host):
		return a, fmt.Errorf("%q is neither an IP address nor a host name", a.host)
	case err != nil:
	case ip.IsUnspecified(), ip.IsMulticast(), ip.Zone() != "":
		return a, fmt.Errorf("no other machine can connect to %s: give an address of this machine. The server listens on all of them anyway", ip)
	default:
		a.host = ip.String()
	}
	return a, nil
}

func (a address) clientAddress() string { return net.JoinHostPort(a.host, strconv.Itoa(a.port)) }
func (a address) peerAddress() string   { return net.JoinHostPort(a.host, strconv.Itoa(a.port+1)) }
func (a address) clientURL() string     { return "https://" + a.clientAddress() }
func (a address) peerURL() string       { return "https://" + a.peerAddress() }

// ip is invalid for a name.
func (a address) ip() netip.Addr {
	ip, _ := netip.ParseAddr(a.host)
	return ip
}

func (a address) isLoopback() bool { return a.host == "localhost" || a.ip().IsLoopback() }

// listening returns the address to bind. With all addresses, the server still starts after DHCP has changed its own.
func (a address) listening() address {
	switch {
	case a.host == "localhost":
		a.host = loopback
	case a.isLoopback():
	case a.ip().Is6():
		a.host = "::"
	default:
		a.host = "0.0.0.0"
	}
	return a
}

// fromHere returns the address at which this machine reaches its server, also behind NAT.
func (a address) fromHere() address {
	if !a.isLoopback() {
		a.host = loopback
	}
	return a
}

// defaultRouteAddress returns the address of the default route's interface, or "". It reads the kernel's tables, and opens no connection.
func defaultRouteAddress(proc string) string {
	for _, table := range []routeTable{routes4, routes6} {
		data, _ := os.ReadFile(filepath.Join(proc, "net", table.file)) // a missing table has no route
		name := table.defaultInterface(string(data))
		device, err := net.InterfaceByName(name)
		if proc == "" || err != nil {
			continue
		}
		for _, network := range networks(device.Addrs()) {
			if ip := network.Addr(); ip.IsGlobalUnicast() && ip.Is6() == (table == routes6) {
				return ip.String()
			}
		}
	}
	return ""
}

// routeTable describes a file in /proc/net by its columns.
type routeTable struct {
	file                             string
	device, mask, metric, metricBase int
}

var (
	routes4 = routeTable{file: "route", device: 0, mask: 7, metric: 6, metricBase: 10}
	routes6 = routeTable{file: "ipv6_route", device: 9, mask: 1, metric: 5, metricBase: 16}
)

// defaultInterface returns the interface of the default route with the lowest metric. Routes that reject have "lo" or "*" there.
func (t routeTable) defaultInterface(text string) (name string) {
	lowest := uint64(math.MaxUint64)
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) <= max(t.device, t.mask) || strings.Trim(f[t.mask], "0") != "" || f[t.device] == "lo" || f[t.device] == "*" {
			continue
		}
		if metric, err := strconv.ParseUint(f[t.metric], t.metricBase, 64); err == nil && metric < lowest {
			name, lowest = f[t.device], metric
		}
	}
	return name
}

// networks returns the addresses of interfaces with the lengths of their networks. It returns none after an error.
func networks(addrs []net.Addr, _ error) (all []netip.Prefix) {
	for _, a := range addrs {
		if network, err := netip.ParsePrefix(a.String()); err == nil {
			all = append(all, network)
		}
	}
	return all
}

// useOwnAddress sets s.at from an IP address of this machine that the operator has not chosen.
func (s *setup) useOwnAddress(host string) error {
	at, err := parseAddress(host)
	if err != nil {
		return fmt.Errorf("this machine's address cannot be used, so give --address: %w", err)
	}
	ip, err := readAddressTable(s.p.Proc).stable(at.ip())
	if err == nil {
		s.at = address{ip.String(), at.port}
	}
	return err
}

// addressTowards returns the local address that leads to host:port. Connecting a UDP socket sends nothing.
func (s *setup) addressTowards(ctx context.Context, target string) (string, error) {
	conn, err := s.p.Machine.Net().Dial(ctx, &net.Dialer{Timeout: lookupTime}, "udp", target)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	host, _, err := net.SplitHostPort(conn.LocalAddr().String())
	return host, err
}

// checkAddress refuses an address that is another machine's.
func (s *setup) checkAddress(ctx context.Context) error {
	if s.at.isLoopback() {
		return nil
	}
	own := networks(net.InterfaceAddrs())
	if ip := s.at.ip(); ip.IsValid() {
		table := readAddressTable(s.p.Proc)
		if _, found := table.expiring(ip); found {
			s.p.Warn("address", ip.String()+" is temporary or deprecated, and the server will be unreachable when it expires")
			return nil
		}
		note, err := judgeAddress(ip, slices.DeleteFunc(own, func(n netip.Prefix) bool { // the error suggests the others
			_, found := table.expiring(n.Addr())
			return found
		}))
		if note != "" {
			s.p.Note(note)
		}
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTime)
	defer cancel()
	found, err := s.p.Machine.Net().LookupHost(ctx, s.at.host)
	switch {
	case err != nil:
		s.p.Note(fmt.Sprintf("The name %s cannot be resolved here. Clients and members need it to resolve to this machine.", s.at.host))
	case !slices.ContainsFunc(found, func(host string) bool { return hasAddress(own, address{host: host}.ip()) }):
		s.p.Note(fmt.Sprintf("The name %s resolves to %s, which is not an address of this machine. That is correct only behind NAT.", s.at.host, found[0]))
	}
	return nil
}

func hasAddress(own []netip.Prefix, ip netip.Addr) bool {
	return ip.IsLoopback() || slices.ContainsFunc(own, func(n netip.Prefix) bool { return n.Addr() == ip })
}

// judgeAddress takes a public address for that of NAT, unless it is in one of the machine's own networks.
func judgeAddress(ip netip.Addr, own []netip.Prefix) (note string, _ error) {
	if hasAddress(own, ip) {
		return "", nil
	}
	if !ip.IsPrivate() && !slices.ContainsFunc(own, func(n netip.Prefix) bool { return n.Contains(ip) }) {
		return fmt.Sprintf("%s is not an address of this machine. That is correct only behind NAT.", ip), nil
	}
	all := []string{loopback}
	for _, n := range own {
		if n.Addr().IsGlobalUnicast() {
			all = append(all, n.Addr().String())
		}
	}
	return "", fmt.Errorf("%s is not an address of this machine, which has %s: give one of those as --address. Behind NAT in a private network, give a host name",
		ip, strings.Join(all, ", "))
}

func (s *setup) checkPorts(ctx context.Context) error {
	addresses := []string{s.at.listening().clientAddress()}
	if s.self.PeerURL != "" {
		addresses = append(addresses, s.at.listening().peerAddress())
	}
	for _, a := range addresses {
		var l net.Listener
		err := s.service.act(func() (err error) { // the service may not bind low ports
			l, err = s.p.Machine.Net().Listen(ctx, new(net.ListenConfig), "tcp", a)
			return err
		})
		switch {
		case errors.Is(err, syscall.EADDRINUSE):
			return fmt.Errorf("%s is in use: stop the process that listens there, such as an etcd, or give another port as --address HOST:PORT", a)
		case err != nil:
			return fmt.Errorf("the server could not listen on %s: give another --address: %w", a, err)
		}
		if err := l.Close(); err != nil {
			return err
		}
	}
	return nil
}

// The settings keep an address for years. So the commands never choose an IPv6 address that the kernel is going to remove.

// These are the IFA_F_ flags of Linux.
const (
	flagTemporary  = 0x01
	flagDuplicate  = 0x08
	flagDeprecated = 0x20
)

// addressTable has the IPv6 addresses of the machine.
type addressTable []localAddress

type localAddress struct {
	ip     netip.Addr
	device string
	flags  uint64
}

func (a localAddress) lasts() bool { return a.flags&(flagTemporary|flagDuplicate|flagDeprecated) == 0 }

// readAddressTable returns an empty table if the machine has no IPv6.
func readAddressTable(proc string) addressTable {
	if proc == "" {
		return nil
	}
	data, _ := os.ReadFile(filepath.Join(proc, "net", "if_inet6"))
	return parseAddressTable(string(data))
}

// parseAddressTable reads lines with an address, an index, a prefix length, a scope, the flags and an interface.
func parseAddressTable(text string) (t addressTable) {
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) != 6 {
			continue
		}
		raw, _ := hex.DecodeString(f[0])
		ip, ok := netip.AddrFromSlice(raw)
		if flags, err := strconv.ParseUint(f[4], 16, 32); ok && err == nil {
			t = append(t, localAddress{ip, f[5], flags})
		}
	}
	return t
}

// expiring returns the entry of an address that will not last.
func (t addressTable) expiring(ip netip.Addr) (_ localAddress, found bool) {
	for _, a := range t {
		if a.ip == ip && !a.lasts() {
			return a, true
		}
	}
	return localAddress{}, false
}

// stable returns ip if it lasts. Otherwise it returns the most similar address of the same interface that does.
func (t addressTable) stable(ip netip.Addr) (netip.Addr, error) {
	given, found := t.expiring(ip)
	if !found {
		return ip, nil
	}
	for bits := 64; bits >= 0; bits-- { // the rest of a temporary address is random, and must not decide
		network := netip.PrefixFrom(ip, bits)
		for _, a := range t {
			if a.device == given.device && a.lasts() && a.ip.IsGlobalUnicast() && network.Contains(a.ip) {
				return a.ip, nil
			}
		}
	}
	return netip.Addr{}, fmt.Errorf("%s has only temporary or deprecated IPv6 addresses, such as %s, and the server would be unreachable when they expire. "+
		"Give the interface a stable address, or give a host name as --address", given.device, ip)
}
