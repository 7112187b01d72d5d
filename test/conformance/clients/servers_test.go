package clients

import (
	"context"
	"crypto/tls"
	"flag"
	"net"
	"net/http"
	"testing"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

var keelson = flag.String("keelson", "keelson", "the server under test")

// server listens on a plain port and on a TLS port.
type server struct {
	name          string
	plain, secure string // addresses
}

// each runs a test on etcd and on Keelson.
func each(t *testing.T, test func(*testing.T, *server)) {
	for name, path := range map[string]string{"etcd": "etcd", "keelson": *keelson} {
		t.Run(name, func(t *testing.T) {
			s := &server{name: name, plain: ports.Address(t), secure: ports.Address(t)}
			launch.Run(t, launch.Options{Binary: path, Endpoint: s.plain, StopAtEnd: true, Flags: []string{
				"--auto-tls", "--listen-client-urls=http://" + s.plain + ",https://" + s.secure,
			}})
			test(t, s)
		})
	}
}

// dial opens a connection for HTTP/2, with TLS if secure is set.
func (s *server) dial(t *testing.T, secure bool) net.Conn {
	t.Helper()
	address := s.plain
	if secure {
		address = s.secure
	}
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	if secure {
		conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// client returns an HTTP/2 client that sends all requests on one connection.
func (s *server) client(t *testing.T, secure bool) *http.ClientConn {
	t.Helper()
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true) // the transport must not add TLS, because s.dial does that
	transport := &http.Transport{
		Protocols:   protocols,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return s.dial(t, secure), nil },
	}
	client, err := transport.NewClientConn(t.Context(), "http", "localhost:80")
	if err != nil {
		t.Fatal(err)
	}
	return client
}
