// Package listen opens a server's sockets and dispatches each connection by protocol.
//
// A client URL carries gRPC, HTTP/1.1 and HTTP/2. One port may serve both TLS and plaintext. The first bytes of a connection reveal
// its protocol. Each connection is examined in its own goroutine, with a timeout. So a silent client delays no other client.
//
// net/http serves HTTP/1.1. HTTP/2 is served by gRPC's transport, the HTTP/2 server inside grpc-go, which is faster than net/http.
// Reverse proxies mix gRPC calls and other requests on one connection. Package h2 passes the non-gRPC requests to the http.Handler.
//
// TLS files, including CAs and the revocation list, are reloaded when they change.
// If the new files are unusable, for example half written, the old ones stay in use. renewal.go has the rules.
//
// The package must not know what is served, or the names of the flags.
//
// Concurrency: Open only binds the sockets. Listeners may share one *TLS. Server.Run starts all goroutines and waits for them, but an
// HTTP handler may outlive Run.
package listen

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// keepAlive is the interval of TCP keep-alive probes.
const keepAlive = 30 * time.Second

// ErrNoTLS means that a URL requires TLS but Options.TLS is nil.
var ErrNoTLS = errors.New("no TLS key and certificate")

// Options configures Open.
type Options struct {
	// TLS is for https and unixs URLs. It may be nil if there are no such URLs.
	TLS *TLS
	// ReusePort and ReuseAddress set SO_REUSEPORT and SO_REUSEADDR.
	ReusePort, ReuseAddress bool
	// Private lets only this user and root connect to a Unix socket, from its first moment on.
	Private bool
	// Machine replaces the system's network. Only tests set it.
	Machine machine.Machine
}

// Listener is a bound socket. It serves plaintext, TLS or both. With both, the first byte shows whether a connection uses TLS.
type Listener struct {
	socket net.Listener
	tls    *TLS
	plain  bool // accepts plaintext connections
	secure bool // accepts TLS connections
}

// Addr returns the bound address. If the URL had port 0, the address has the port that the system chose.
func (l *Listener) Addr() net.Addr { return l.socket.Addr() }

// TLS returns the value of Options.TLS.
func (l *Listener) TLS() *TLS { return l.tls }

// URL returns the URL that a client on this machine can use to connect to the listener.
func (l *Listener) URL() url.URL {
	// Set Opaque instead of Path, so that the path is not escaped. etcd's client would not unescape it.
	u := url.URL{Scheme: "unix", Opaque: "//" + l.Addr().String()}
	if a, ok := l.Addr().(*net.TCPAddr); ok {
		if a.IP.IsUnspecified() {
			a = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: a.Port}
		}
		u = url.URL{Scheme: "http", Host: a.String()}
	}
	if l.secure {
		u.Scheme += "s"
	}
	return u
}

// Close closes the socket. Call it if the listener was never passed to a running Server. It is safe to call Close more than once.
func (l *Listener) Close() error {
	err := l.socket.Close()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Open binds http and https URLs to TCP ports, and unix and unixs URLs to socket files.
// URLs with the same address share a listener. Listeners are returned in the order of the URLs. On error, all sockets are closed.
func Open(urls []url.URL, o Options) ([]*Listener, error) {
	var listeners []*Listener
	byAddress := map[string]*Listener{}
	for _, u := range urls {
		network, address := resolve(u)
		l := byAddress[network+address]
		if l == nil {
			socket, err := bind(network, address, o)
			if err != nil {
				closeAll(listeners)
				return nil, fmt.Errorf("listen on %s: %w", u.String(), err)
			}
			l = &Listener{socket: socket, tls: o.TLS}
			byAddress[network+address] = l
			listeners = append(listeners, l)
		}
		switch u.Scheme {
		case "https", "unixs":
			l.secure = true
		default:
			l.plain = true
		}
		if l.secure && o.TLS == nil {
			closeAll(listeners)
			return nil, fmt.Errorf("listen on %s: %w", u.String(), ErrNoTLS)
		}
	}
	return listeners, nil
}

func closeAll(listeners []*Listener) {
	for _, l := range listeners {
		l.Close()
	}
}

func resolve(u url.URL) (network, address string) {
	if u.Scheme != "unix" && u.Scheme != "unixs" {
		return "tcp", u.Host
	}
	if u.Opaque != "" {
		return "unix", u.Opaque
	}
	return "unix", u.Host + u.Path
}

func bind(network, address string, o Options) (net.Listener, error) {
	if network == "unix" {
		if err := removeStale(address); err != nil {
			return nil, err
		}
	}
	config := net.ListenConfig{KeepAlive: keepAlive}
	if network == "tcp" && (o.ReusePort || o.ReuseAddress) {
		config.Control = o.control
	}
	if network == "unix" && o.Private {
		if strings.HasPrefix(address, "@") {
			return nil, errors.New("an abstract socket cannot be private: name a file")
		}
		config.Control = restrict
	}
	return o.Machine.Net().Listen(context.Background(), &config, network, address)
}

// restrict sets the mode that Linux gives the socket's file at bind.
func restrict(_, _ string, socket syscall.RawConn) error {
	var failed error
	err := socket.Control(func(fd uintptr) { failed = unix.Fchmod(int(fd), 0o600) })
	return errors.Join(err, failed)
}

func (o *Options) control(_, _ string, socket syscall.RawConn) error {
	var failed error
	err := socket.Control(func(fd uintptr) {
		if o.ReusePort {
			failed = errors.Join(failed, unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1))
		}
		if o.ReuseAddress {
			failed = errors.Join(failed, unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1))
		}
	})
	return errors.Join(err, failed)
}

// removeStale removes a socket file left by a killed server. It fails if the socket is in use or path is not a socket.
func removeStale(path string) error {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if info.Mode().Type() != fs.ModeSocket {
		return fmt.Errorf("%s is not a socket", path)
	}
	conn, err := net.Dial("unix", path)
	switch {
	case err == nil:
		conn.Close()
		return fmt.Errorf("%s: %w", path, syscall.EADDRINUSE)
	case !errors.Is(err, syscall.ECONNREFUSED):
		// Only ECONNREFUSED shows that the socket is unused. A socket in use can cause other errors: a full backlog, or no permission.
		return err
	}
	return os.Remove(path)
}
