package h2_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// The tests of this package that need gRPC's real transport get it from a listen.Server.

// authority makes the TLS settings of a server and its clients.
type authority struct {
	*testcert.Dir
	t *testing.T
}

func newAuthority(t *testing.T) *authority { return &authority{testcert.NewDir(t, t.TempDir()), t} }

func (a *authority) server() *listen.TLS {
	a.Issue("server", "localhost")
	settings, err := listen.NewTLS(listen.TLSOptions{CertFile: a.File("server.crt"), KeyFile: a.File("server.key")})
	assert.OK(a.t, err)
	return settings
}

func (a *authority) client() *tls.Config {
	return &tls.Config{RootCAs: a.CA.Pool(), ServerName: "localhost"}
}

// open binds the URLs. Pass the result to serve, which closes it.
func open(t *testing.T, settings *listen.TLS, urls ...string) []*listen.Listener {
	t.Helper()
	var parsed []url.URL
	for _, text := range urls {
		u, err := url.Parse(text)
		assert.OK(t, err)
		parsed = append(parsed, *u)
	}
	listeners, err := listen.Open(parsed, listen.Options{TLS: settings})
	assert.OK(t, err)
	return listeners
}

func echo(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	fmt.Fprintf(w, "%s %s tls=%t %d", r.Proto, r.URL.Path, r.TLS != nil, len(body))
}

// serve runs gRPC's health service and echo, until stop is called or the test ends. The optional callback adjusts the options.
func serve(t *testing.T, listeners []*listen.Listener, change func(*listen.ServerOptions)) (stop func() error) {
	g := grpc.NewServer(grpc.Creds(listen.Credentials()))
	healthpb.RegisterHealthServer(g, health.NewServer())
	o := listen.ServerOptions{Listeners: listeners, GRPC: g, HTTP: http.HandlerFunc(echo), StopTimeout: time.Millisecond}
	if change != nil {
		change(&o)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- listen.NewServer(o).Run(ctx) }()
	stop = sync.OnceValue(func() error { cancel(); return <-ended })
	t.Cleanup(func() { assert.OK(t, stop()) })
	return stop
}

func dial(ctx context.Context, l *listen.Listener) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, l.Addr().Network(), l.Addr().String())
}
