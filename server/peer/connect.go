package peer

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
)

// Connect opens a connection to a peer URL as a member would, up to the end of the TLS handshake. The caller must close it.
// With TLS 1.3, only the first read shows whether the other side has accepted this member's certificate.
func (d Dialing) Connect(ctx context.Context, url string) (net.Conn, error) {
	address, err := parseURL(url)
	if err != nil {
		return nil, err
	}
	var config *tls.Config
	if secure, _ := address.Attributes.Value(secureKey{}).(bool); secure {
		if d.TLS != nil {
			config = d.TLS().Clone()
		}
		if config == nil {
			return nil, errNoTLS
		}
	}
	o := dialOptions{machine: d.Machine, local: d.LocalAddr, timeout: defaultDialTimeout}
	raw, err := o.dialer()(ctx, address.Addr)
	if err != nil || config == nil {
		return raw, err
	}
	config.ServerName = cmp.Or(config.ServerName, address.ServerName)
	config.NextProtos = []string{"h2"}
	conn := tls.Client(o.certified(ctx, raw, config), config)
	if err := conn.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}
