package listen

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"time"
)

// The server logs at most maxRejections failed TLS handshakes per rejectionPeriod, because anyone who reaches the port can cause them.
const (
	maxRejections   = 20
	rejectionPeriod = 10 * time.Second
)

// logRejected logs a failed handshake with etcd's message. If the client only disconnected, as port scans do, the level is debug.
func (s *Server) logRejected(remote net.Addr, state tls.ConnectionState, err error) {
	ctx, level, missing := context.Background(), slog.LevelWarn, 0
	if errors.Is(err, io.EOF) || errors.Is(err, context.Canceled) {
		level = slog.LevelDebug
	} else {
		var ok bool
		if missing, ok = s.rejected.Admit(time.Now(), maxRejections, rejectionPeriod); !ok {
			return
		}
	}
	attrs := []slog.Attr{slog.String("remote-addr", remote.String()), slog.String("server-name", state.ServerName)}
	if len(state.PeerCertificates) > 0 {
		cert := state.PeerCertificates[0]
		ips := make([]string, 0, len(cert.IPAddresses))
		for _, ip := range cert.IPAddresses {
			ips = append(ips, ip.String())
		}
		attrs = append(attrs, slog.Any("ip-addresses", ips), slog.Any("dns-names", append([]string{}, cert.DNSNames...)))
	}
	attrs = append(attrs, slog.String("error", err.Error()))
	if missing > 0 {
		attrs = append(attrs, slog.Int("not-logged-before", missing))
	}
	s.o.Log.LogAttrs(ctx, level, "rejected connection on "+s.o.Name+" endpoint", attrs...)
}
