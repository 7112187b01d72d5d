package clients

import (
	"context"
	"crypto/tls"
	"flag"
	"net"
	"net/http"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/conformance/launch"
	"github.com/keelson-io/keelson/test/ports"
)

var keelson = flag.String("keelson", "../../../.build/bin/keelson", "the server under test")

// server listens on a plain port and on a TLS port.
type server struct {
	name          string
	plain, secure string // addresses
}

// each runs a test on etcd and on Keelson.
func each(t *testing.T, test func(*testing.T, *server)) {
	for name, path := range map[string]string{"etcd": "../../../.build/bin/etcd", "keelson": *keelson} {
		t.Run(name, func(t *testing.T) {
			binary, err := filepath.Abs(path)
			if err != nil {
				t.Fatal(err)
			}
			s := &server{name: name}
			for _, address := range []*string{&s.plain, &s.secure} {
				port, err := ports.Free()
				if err != nil {
					t.Fatal(err)
				}
				*address = ports.At(port)
			}
			p, err := launch.Start(t.Context(), launch.Options{Binary: binary, Dir: t.TempDir(), Flags: []string{
				"--auto-tls", "--listen-client-urls=http://" + s.plain + ",https://" + s.secure, "--advertise-client-urls=http://" + s.plain,
			}})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() {
				if err := p.Stop(); err != nil {
					t.Error(err)
				}
				if t.Failed() {
					t.Log(p.LogTail())
				}
			})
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
