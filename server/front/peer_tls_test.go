package front

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// peerFlags loads the flags of a member. "DIR" in args is replaced by dir.
func peerFlags(t *testing.T, dir, args string) *config.Options {
	t.Helper()
	fields := strings.Fields(strings.ReplaceAll(args, "DIR", dir))
	opts, _, err := config.Load(config.Input{Args: append(fields, "--data-dir="+filepath.Join(t.TempDir(), "data"))})
	if err != nil {
		t.Fatal(err)
	}
	return &opts
}

// handshake runs a TLS handshake over a pipe, and returns the errors of both sides.
func handshake(t *testing.T, server *listen.TLS, client *tls.Config) error {
	t.Helper()
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	client = client.Clone()
	client.ServerName = "127.0.0.1"
	ended := make(chan error, 1)
	go func() {
		s := tls.Server(a, server.ServerConfig())
		err := s.HandshakeContext(t.Context())
		if err == nil {
			_, err = s.Write([]byte{1}) // in TLS 1.3 the client learns of a refusal when it reads
		}
		if err != nil {
			a.Close()
		}
		ended <- err
	}()
	c := tls.Client(b, client)
	err := c.HandshakeContext(t.Context())
	if err == nil {
		_, err = c.Read(make([]byte, 1))
	}
	if err != nil {
		b.Close()
	}
	return errors.Join(err, <-ended)
}

// With --peers, a server that passes the peer port's check can join. So that check must not pass the clients' certificates.
func TestClientsStayOffThePeerPort(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"a", "b"} { // each certificate is its own CA
		if _, err := listen.SelfSigned(filepath.Join(dir, name), []url.URL{{Host: "127.0.0.1:2380"}}, 1); err != nil {
			t.Fatal(err)
		}
	}
	var both []byte
	for _, name := range []string{"b", "a"} {
		cert, err := os.ReadFile(filepath.Join(dir, name, "cert.pem"))
		assert.OK(t, err)
		both = append(both, cert...)
	}
	assert.OK(t, os.WriteFile(filepath.Join(dir, "both.pem"), both, 0o600))
	const (
		files  = "--name=a --peer-cert-file=DIR/a/cert.pem --peer-key-file=DIR/a/key.pem --peer-trusted-ca-file=DIR/a/cert.pem "
		peers  = "--peers=a=https://127.0.0.1:2380 "
		shared = "--trusted-ca-file=DIR/a/cert.pem "
	)
	for flags, refused := range map[string]bool{
		peers + shared:                                            true,
		peers + "--trusted-ca-file=DIR/both.pem":                  true,
		peers + "--trusted-ca-file=DIR/b/cert.pem":                false,
		peers + shared + "--peer-cert-allowed-hostname=127.0.0.1": false,
		peers + shared + "--peer-cert-allowed-cn=member":          false,
		shared: false, // as under kubeadm
	} {
		_, err := loadPeerTLS(peerFlags(t, dir, files+flags))
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "--peer-cert-allowed-hostname") {
			t.Errorf("%s: got the error %v, want a refusal: %t", flags, err, refused)
		}
	}
}

func TestPeerTLS(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"a", "b"} { // each certificate is its own authority
		if _, err := listen.SelfSigned(filepath.Join(dir, name), []url.URL{{Host: "127.0.0.1:2380"}}, 1); err != nil {
			t.Fatal(err)
		}
	}
	const (
		auto = "--peer-auto-tls"
		a    = "--peer-cert-file=DIR/a/cert.pem --peer-key-file=DIR/a/key.pem --peer-trusted-ca-file=DIR/a/cert.pem"
		ab   = a + " --peer-client-cert-file=DIR/b/cert.pem --peer-client-key-file=DIR/b/key.pem"
		b    = "--peer-cert-file=DIR/b/cert.pem --peer-key-file=DIR/b/key.pem"
	)
	for _, c := range []struct {
		what, server, client string
		ok                   bool
	}{
		{"each signs for itself", auto, auto, true},
		{"a client that demands more", auto, a, false},
		{"authentication that auto TLS overrides", auto + " --peer-client-cert-auth", auto + " --peer-trusted-ca-file=DIR/a/cert.pem", true},
		{"auto TLS that a certificate overrides", a + " " + auto, auto, false},
		{"certificates", a, a, true},
		{"another authority", a, b, false},
		{"a client certificate of another authority", a, ab, false},
		{"a client certificate of the one that is trusted", b + " --peer-trusted-ca-file=DIR/b/cert.pem --peer-client-cert-auth", b + " --peer-trusted-ca-file=DIR/b/cert.pem", true},
		{"a name that is not allowed", a + " --peer-cert-allowed-cn=x", a, false},
		{"a host that is not allowed", a + " --peer-cert-allowed-hostname=x", a, false},
		{"a server's host that is not allowed", a, a + " --peer-cert-allowed-hostname=x", false},
		{"a host that is allowed", a + " --peer-cert-allowed-hostname=127.0.0.1", a + " --peer-cert-allowed-hostname=127.0.0.1", true},
	} {
		server, err := loadPeerTLS(peerFlags(t, dir, c.server))
		if err != nil {
			t.Fatalf("%s: peerTLS of the server: %v", c.what, err)
		}
		client, err := loadPeerTLS(peerFlags(t, dir, c.client))
		if err != nil {
			t.Fatalf("%s: peerTLS of the client: %v", c.what, err)
		}
		if err := handshake(t, server.server, client.Client.Config()); (err == nil) != c.ok {
			t.Errorf("%s: handshake returned %v, want the opposite outcome", c.what, err)
		}
	}
	if p, err := loadPeerTLS(peerFlags(t, dir, "")); p.server != nil || p.Client == nil || err != nil {
		t.Errorf("without options: %v, %v", p.server, err)
	}
	for _, args := range []string{
		"--peer-cert-file=DIR/a/cert.pem", a + " --peer-client-cert-file=DIR/b/cert.pem", a + " --peer-crl-file=DIR/none",
		"--peer-trusted-ca-file=DIR/none", a + " --peer-client-cert-file=DIR/b/cert.pem --peer-client-key-file=DIR/a/key.pem",
	} {
		if _, err := loadPeerTLS(peerFlags(t, dir, args)); err == nil {
			t.Errorf("%s: no error", args)
		}
	}
}

func TestPeerLocalAddr(t *testing.T) {
	const on = "--feature-gates=SetMemberLocalAddr=true --initial-advertise-peer-urls="
	for args, want := range map[string]string{
		"--initial-advertise-peer-urls=http://10.0.0.1:1":                             "invalid IP",
		on + "http://10.0.0.1:1,http://10.0.0.2:1":                                    "10.0.0.1",
		on + "http://127.0.0.1:1,http://0.0.0.0:1,http://host.test:1,http://[2::1]:1": "2::1",
		on + "http://localhost:1":                                                     "invalid IP",
	} {
		o := peerFlags(t, "", args+" --initial-cluster=default=x")
		if got := peerLocalAddr(o.FeatureGates, o.AdvertisePeerURLs, slog.New(slog.DiscardHandler)); got.String() != want {
			t.Errorf("%s: %v, want %s", args, got, want)
		}
	}
}

func loadPeerTLS(flags *config.Options) (PeerTLS, error) {
	return Network{Flags: flags, Logger: slog.New(slog.DiscardHandler)}.LoadPeerTLS()
}
