package peer

import (
	"crypto/tls"
	"net"
	"net/netip"
	"net/url"
	"os"
	"testing"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// authority returns a new CA with certificates of these names, for 127.0.0.1 and localhost.
func authority(t *testing.T, names ...string) *testcert.Dir {
	t.Helper()
	a := testcert.NewDir(t, t.TempDir())
	for _, name := range names {
		a.Issue(name, "127.0.0.1", "localhost")
	}
	return a
}

func tlsOptions(a *testcert.Dir, name string) listen.TLSOptions {
	return listen.TLSOptions{CertFile: a.File(name + ".crt"), KeyFile: a.File(name + ".key"), TrustedCAFile: a.File("ca.crt"), ClientCertAuth: true, CheckRemoteSAN: true}
}

func serverTLS(t *testing.T, o listen.TLSOptions) *listen.TLS {
	t.Helper()
	s, err := listen.NewTLS(o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func clientTLS(t *testing.T, o listen.TLSOptions, unverified bool) func() *tls.Config {
	t.Helper()
	c, err := listen.LoadClientTLS(o, unverified)
	if err != nil {
		t.Fatal(err)
	}
	return c.Config
}

// Members connect only if each trusts the other's certificate.
func TestTLS(t *testing.T) {
	a, b := authority(t, "server", "client"), authority(t, "client")
	mixed := tlsOptions(a, "client") // the server does not trust this client
	mixed.CertFile, mixed.KeyFile = b.File("client.crt"), b.File("client.key")
	blind := tlsOptions(b, "client") // this client does not trust the server
	blind.CertFile, blind.KeyFile = a.File("client.crt"), a.File("client.key")
	nothing := listen.TLSOptions{TrustedCAFile: a.File("ca.crt")}
	named := tlsOptions(a, "client")
	named.AllowedCNs = []string{"server", "x"}
	others := tlsOptions(a, "client")
	others.AllowedCNs = []string{"client"}
	server := memberOptions{url: "https://127.0.0.1:0", tls: serverTLS(t, tlsOptions(a, "server"))}
	for what, c := range map[string]struct {
		config func() *tls.Config
		good   bool
	}{
		"one authority":       {clientTLS(t, tlsOptions(a, "client"), false), true},
		"allowed name":        {clientTLS(t, named, false), true},
		"the server's name":   {clientTLS(t, others, false), false},
		"not trusted":         {clientTLS(t, mixed, false), false},
		"server not trusted":  {clientTLS(t, blind, false), false},
		"no certificate":      {clientTLS(t, nothing, false), false},
		"no configuration":    {nil, false},
		"configuration empty": {func() *tls.Config { return nil }, false},
	} {
		m := start(t, server) // a shared member could get a late message of the case before
		n, r := network(t, c.config, m.url)
		if c.good {
			reach(t, n, m, 1)
		} else {
			await.Value(t, "the refusal: "+what, r.unreachable)
		}
		n.Close()
		for len(m.got) > 0 {
			if <-m.got; !c.good {
				t.Errorf("%s: delivered", what)
			}
		}
	}
	m := start(t, server)
	plain, r := network(t, nil, "http"+m.url[len("https"):])
	await.Value(t, "a plaintext connection to fail", r.unreachable)
	plain.Close()
}

// After the certificate authority is replaced, new connections use the new certificates.
func TestRotation(t *testing.T) {
	a := authority(t, "server", "client")
	m := start(t, memberOptions{url: "https://" + ports.Address(t), tls: serverTLS(t, tlsOptions(a, "server"))})
	n, r := network(t, clientTLS(t, tlsOptions(a, "client"), false), m.url)
	reach(t, n, m, 1)
	fresh := authority(t, "server", "client")
	for _, name := range []string{"ca.crt", "server.crt", "server.key", "client.crt", "client.key"} {
		if err := os.Rename(fresh.File(name), a.File(name)); err != nil {
			t.Fatal(err)
		}
	}
	m.stop()
	await.Value(t, "the break", r.unreachable)
	m = start(t, memberOptions{url: m.url, tls: serverTLS(t, tlsOptions(a, "server"))})
	reach(t, n, m, 2)
}

func TestSelfSigned(t *testing.T) {
	pair, err := listen.SelfSigned(t.TempDir(), []url.URL{{Scheme: "https", Host: "192.0.2.1:2380"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	o := listen.TLSOptions{CertFile: pair.CertFile, KeyFile: pair.KeyFile}
	m := start(t, memberOptions{url: "https://127.0.0.1:0", tls: serverTLS(t, o)})
	n, _ := network(t, clientTLS(t, o, true), m.url)
	reach(t, n, m, 1)
	strict, r := network(t, clientTLS(t, o, false), m.url)
	await.Value(t, "a connection to fail that wants more", r.unreachable)
	strict.Close()
}

// A member connects from the address in its certificate, although the system would choose 127.0.0.1.
func TestCertifiedSource(t *testing.T) {
	a := authority(t, "server")
	a.Issue("client", "192.0.2.1", "2001:db8::1", "127.0.0.2")
	a.Issue("elsewhere", "192.0.2.1")
	m := start(t, memberOptions{url: "https://127.0.0.1:0", tls: serverTLS(t, tlsOptions(a, "server"))})
	config := clientTLS(t, tlsOptions(a, "client"), false)
	n, _ := network(t, config, m.url)
	reach(t, n, m, 1)
	if _, err := (Dialing{TLS: config}).Members(t.Context(), []string{m.url}); err != nil {
		t.Error(err)
	}
	lost, r := network(t, clientTLS(t, tlsOptions(a, "elsewhere"), false), m.url)
	await.Value(t, "a certificate for an address of another machine to be refused", r.unreachable)
	lost.Close()
}

func TestLocalAddr(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	for _, local := range []string{"127.0.0.1", "127.0.0.2"} {
		conn, err := dialOptions{local: netip.MustParseAddr(local)}.dialer()(t.Context(), l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if got := conn.LocalAddr().(*net.TCPAddr).IP.String(); got != local {
			t.Errorf("from %s, want %s", got, local)
		}
		conn.Close()
	}
}

func TestUnixSockets(t *testing.T) {
	a := authority(t, "server")
	t.Chdir(t.TempDir())
	for _, where := range []string{"unix://" + a.File("s"), "unix://relative:1", "unixs://" + a.File("t"), "unixs://localhost:2"} {
		m := start(t, memberOptions{url: where, tls: serverTLS(t, tlsOptions(a, "server"))})
		n, _ := network(t, clientTLS(t, tlsOptions(a, "server"), false), where)
		reach(t, n, m, 1)
		n.Close()
		m.stop()
	}
}

// The function Members skips URLs that are invalid or refuse the connection.
func TestMembers(t *testing.T) {
	a := authority(t, "server")
	m := start(t, memberOptions{url: "https://127.0.0.1:0", tls: serverTLS(t, tlsOptions(a, "server")), GuardOptions: GuardOptions{Origin: 0xd1}})
	config := clientTLS(t, tlsOptions(a, "server"), false)
	known, err := (Dialing{TLS: config}).Members(t.Context(), []string{"nonsense", closedPort(t), m.url})
	if err != nil || known.Cluster != testCluster || known.Origin != 0xd1 || len(known.Members) != 1 || known.Members[0].ID != other {
		t.Errorf("Members = %+v, %v, want the test cluster with origin d1 and one member", known, err)
	}
	if _, err := (Dialing{}).Members(t.Context(), []string{closedPort(t), m.url}); err == nil {
		t.Error("no error where nobody answers")
	}
	if _, err := (Dialing{}).Members(t.Context(), nil); err == nil {
		t.Error("no error without URLs")
	}
}

func TestMembersSkipsSilentURL(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{})
		known, err := Dialing{Machine: bubble.Machine(t)}.Members(t.Context(), []string{silent(t), m.url})
		if err != nil || known.Cluster != testCluster {
			t.Errorf("Members = %+v, %v, want the test cluster", known, err)
		}
	})
}
