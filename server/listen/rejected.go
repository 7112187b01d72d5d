package listen

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"
)

// rejections limits the logging of failed TLS handshakes, because anyone who reaches the port can cause such failures.
// The limit is maxRejections lines per rejectionPeriod. The next line that is logged reports how many lines were suppressed.
type rejections struct {
	mu      sync.Mutex
	since   time.Time // when the period began
	lines   int       // lines logged in this period
	missing int
}

const (
	maxRejections   = 20
	rejectionPeriod = 10 * time.Second
)

// admit reports whether a line may be logged now, and how many lines were suppressed before it.
func (r *rejections) admit(now time.Time) (missing int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.since) >= rejectionPeriod {
		r.since, r.lines = now, 0
	}
	if r.lines == maxRejections {
		r.missing++
		return 0, false
	}
	r.lines++
	missing, r.missing = r.missing, 0
	return missing, true
}

// logRejected logs a failed handshake with etcd's message. If the client only disconnected, as port scans do, the level is debug.
func (s *Server) logRejected(remote net.Addr, state tls.ConnectionState, err error) {
	ctx, level, missing := context.Background(), slog.LevelWarn, 0
	if errors.Is(err, io.EOF) || errors.Is(err, context.Canceled) {
		level = slog.LevelDebug
	} else {
		var ok bool
		if missing, ok = s.rejected.admit(time.Now()); !ok {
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
