package listen

import (
	"context"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// checkRemote checks that a client connects from a host named in its certificate. The error texts match etcd's.
// The check is skipped for non-TCP connections, and for certificates that name no host.
func checkRemote(ctx context.Context, dns machine.Network, cert *x509.Certificate, remote net.Addr) error {
	addr, ok := remote.(*net.TCPAddr)
	if !ok || len(cert.IPAddresses) == 0 && len(cert.DNSNames) == 0 {
		return nil
	}
	host := addr.IP.String()
	if slices.ContainsFunc(cert.IPAddresses, addr.IP.Equal) {
		return nil
	}
	if len(cert.DNSNames) == 0 {
		return cert.VerifyHostname(host)
	}
	ok, err := comesFrom(ctx, dns, host, cert.DNSNames)
	switch {
	case ok:
		return nil
	case err != nil:
		return fmt.Errorf("tls: %q does not match any of DNSNames %q (%w)", host, cert.DNSNames, err)
	}
	return fmt.Errorf("tls: %q does not match any of DNSNames %q", host, cert.DNSNames)
}

// comesFrom reports whether the given IP address belongs to one of the DNS names. It tries a reverse lookup, then forward lookups. If
// nothing matches, err is the resolver's last error.
func comesFrom(ctx context.Context, dns machine.Network, host string, names []string) (ok bool, err error) {
	found, err := dns.LookupAddr(ctx, host)
	for _, name := range found {
		name = strings.TrimSuffix(name, ".")
		for _, allowed := range names {
			suffix, wildcard := strings.CutPrefix(allowed, "*")
			if name == allowed || wildcard && strings.HasSuffix(name, suffix) {
				return true, nil
			}
		}
	}
	for _, name := range names {
		if strings.HasPrefix(name, "*.") {
			continue
		}
		addrs, failed := dns.LookupHost(ctx, name)
		if slices.Contains(addrs, host) {
			return true, nil
		}
		if failed != nil {
			err = failed
		}
	}
	return false, err
}
