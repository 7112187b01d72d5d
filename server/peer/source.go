package peer

import (
	"context"
	"crypto/tls"
	"net"
	"slices"
)

// certified returns a connection whose source address is listed in this member's certificate. If the given connection has another source
// address, the function dials again from a listed address. If that fails, it returns the given connection.
//
// A machine with several addresses may choose an unlisted source address, and the other member then refuses the connection.
// etcd tolerates that, because two etcd members need a connection in only one direction. Keelson needs connections in both directions.
func (o dialOptions) certified(ctx context.Context, raw net.Conn, config *tls.Config) net.Conn {
	from, ok := raw.LocalAddr().(*net.TCPAddr)
	if !ok || o.local.IsValid() || config.GetClientCertificate == nil {
		return raw
	}
	cert, err := config.GetClientCertificate(&tls.CertificateRequestInfo{})
	if err != nil || cert.Leaf == nil || slices.ContainsFunc(cert.Leaf.IPAddresses, from.IP.Equal) {
		return raw
	}
	for _, ip := range cert.Leaf.IPAddresses {
		otherFamily := (ip.To4() == nil) != (from.IP.To4() == nil)
		if otherFamily || ip.IsLoopback() && !from.IP.IsLoopback() {
			continue
		}
		// Try ip as the source address. The dial fails at once if this machine does not have that address.
		d := net.Dialer{Timeout: o.timeout, LocalAddr: &net.TCPAddr{IP: ip}}
		if conn, err := o.machine.Net().Dial(ctx, &d, "tcp", raw.RemoteAddr().String()); err == nil {
			raw.Close()
			return o.watch(conn)
		}
	}
	return raw
}
