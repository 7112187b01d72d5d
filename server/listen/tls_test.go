package listen

import (
	"crypto/mldsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// served returns the certificate that a listener presents.
func served(t *testing.T, l *Listener) *x509.Certificate {
	t.Helper()
	c, err := tls.Dial(l.Addr().Network(), l.Addr().String(), &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	return c.ConnectionState().PeerCertificates[0]
}

func TestCertificateReload(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, Options{TLS: a.tls(a.options())}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	for range 3 {
		fresh := a.Issue("server", "127.0.0.1", "localhost")
		if got := served(t, listeners[0]); got.SerialNumber.Cmp(fresh.SerialNumber) != 0 {
			t.Errorf("serial number %v, want %v", got.SerialNumber, fresh.SerialNumber)
		}
		checkAll(t, listeners[0], a.client(""))
	}
	before := served(t, listeners[0])
	for what, spoil := range map[string]func(){
		"a key that does not fit": func() { a.Issue("another"); os.Rename(a.File("another.key"), a.File("server.key")) },
		"no key":                  func() { os.Remove(a.File("server.key")) },
		"nonsense":                func() { os.WriteFile(a.File("server.crt"), []byte("nonsense"), 0o600) },
	} {
		spoil()
		if got := served(t, listeners[0]); !got.Equal(before) {
			t.Errorf("with %s: another certificate than before", what)
		}
	}
	fresh := a.Issue("server", "127.0.0.1", "localhost")
	if got := served(t, listeners[0]); got.SerialNumber.Cmp(fresh.SerialNumber) != 0 {
		t.Error("the repaired certificate was not reloaded")
	}
}

// TestRewrittenInPlace checks that TLS files are reloaded even if a quick rewrite leaves their modification times unchanged.
func TestRewrittenInPlace(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, Options{TLS: a.tls(a.options())}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	for range 5 {
		fresh := a.Issue("fresh", "127.0.0.1")
		for _, kind := range []string{".key", ".crt"} {
			data, err := os.ReadFile(a.File("fresh" + kind))
			if err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(a.File("server"+kind), data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if got := served(t, listeners[0]); got.SerialNumber.Cmp(fresh.SerialNumber) != 0 {
			t.Errorf("serial number %v, want %v", got.SerialNumber, fresh.SerialNumber)
		}
	}
}

// TestAuthorityReload replaces the client CA. etcd would need a restart for that.
func TestAuthorityReload(t *testing.T) {
	a, b := newAuthority(t), newAuthority(t)
	o := a.options()
	o.TrustedCAFile, o.ClientCertAuth = a.File("ca.crt"), true
	listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	a.Issue("old")
	b.Issue("new")
	withNew := a.client("old")
	withNew.Certificates = b.client("new").Certificates

	checkAll(t, listeners[0], a.client("old"))
	if _, err := get(t, listeners[0], 1, withNew); err == nil {
		t.Error("accepted a certificate of an untrusted CA")
	}
	if _, err := get(t, listeners[0], 1, a.client("")); err == nil {
		t.Error("accepted without a certificate")
	}
	if err := os.Rename(b.File("ca.crt"), o.TrustedCAFile); err != nil {
		t.Fatal(err)
	}
	checkAll(t, listeners[0], withNew)
	if _, err := get(t, listeners[0], 1, a.client("old")); err == nil {
		t.Error("accepted a certificate of a removed CA")
	}
}

func TestRevocation(t *testing.T) {
	a := newAuthority(t)
	o := a.options()
	o.TrustedCAFile, o.CRLFile = a.File("ca.crt"), a.File("crl")
	good, bad := a.Issue("good"), a.Issue("bad")
	a.Revoke(bad)
	listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	checkAll(t, listeners[0], a.client("good"))
	if _, err := get(t, listeners[0], 1, a.client("bad")); err == nil {
		t.Error("accepted with a revoked certificate")
	}
	a.Revoke(good)
	checkAll(t, listeners[0], a.client("bad"))
	if _, err := get(t, listeners[0], 1, a.client("good")); err == nil {
		t.Error("accepted with a certificate that was revoked since")
	}
}

func TestAllowed(t *testing.T) {
	a := newAuthority(t)
	a.Issue("alice", "a.test")
	a.Issue("bob", "b.test", "*.c.test")
	a.Issue("alice-here", "127.0.0.1", "::1")
	a.Issue("bob-elsewhere", "192.0.2.1")
	for _, c := range []struct {
		what, in, out string
		change        func(*TLSOptions)
	}{
		{"common name", "alice", "bob", func(o *TLSOptions) { o.AllowedCNs = []string{"carol", "alice"} }},
		{"host name", "alice", "bob", func(o *TLSOptions) { o.AllowedHostnames = []string{"other.test", "a.test"} }},
		{"remote hosts", "alice-here", "bob-elsewhere", func(o *TLSOptions) { o.CheckRemoteSAN = true }},
	} {
		o := a.options()
		o.TrustedCAFile = a.File("ca.crt")
		c.change(&o)
		listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
		serve(t, listeners, nil)
		if _, err := get(t, listeners[0], 1, a.client(c.in)); err != nil {
			t.Errorf("by %s: %s is not accepted: %v", c.what, c.in, err)
		}
		if _, err := get(t, listeners[0], 1, a.client(c.out)); err == nil {
			t.Errorf("by %s: %s is accepted", c.what, c.out)
		}
	}
}

func TestRemoteHosts(t *testing.T) {
	remote := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 7}
	for _, c := range []struct {
		cert x509.Certificate
		ok   bool
	}{
		{x509.Certificate{}, true},
		{x509.Certificate{DNSNames: []string{"localhost"}}, true},
		{x509.Certificate{DNSNames: []string{"nowhere.invalid"}}, false},
		{x509.Certificate{IPAddresses: []net.IP{net.IPv4(10, 0, 0, 1), net.IPv4(127, 0, 0, 1)}}, true},
		{x509.Certificate{IPAddresses: []net.IP{net.IPv4(10, 0, 0, 1)}}, false},
		{x509.Certificate{IPAddresses: []net.IP{net.IPv4(10, 0, 0, 1)}, DNSNames: []string{"localhost"}}, true},
	} {
		if err := checkRemote(t.Context(), (machine.Machine{}).Net(), &c.cert, remote); (err == nil) != c.ok {
			t.Errorf("IPs %v, DNS names %v: unexpected result of checkRemote: %v", c.cert.IPAddresses, c.cert.DNSNames, err)
		}
	}
	if err := checkRemote(t.Context(), (machine.Machine{}).Net(), &x509.Certificate{DNSNames: []string{"nowhere.invalid"}}, &net.UnixAddr{Name: "@"}); err != nil {
		t.Errorf("over a socket file: %v", err)
	}
}

func TestMLDSANeedsTLS13(t *testing.T) {
	key, err := mldsa.GenerateKey(mldsa.MLDSA44())
	assert.OK(t, err)
	a := newAuthority(t)
	o := a.options()
	a.Save("server", a.CA.Server("localhost", testcert.Key(key)))
	listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	_, err = get(t, listeners[0], 1, a.client(""))
	assert.OK(t, err)

	o.MaxVersion = tls.VersionTLS12
	_, err = NewTLS(o)
	assert.Fails(t, err, "needs TLS 1.3")
}

func TestVersionsAndSuites(t *testing.T) {
	a := newAuthority(t)
	o := a.options()
	o.MaxVersion = tls.VersionTLS12
	o.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384}
	listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	for _, c := range []struct {
		suite, lowest uint16
		ok            bool
	}{
		{tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.VersionTLS12, true},
		{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.VersionTLS12, false},
		{tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.VersionTLS13, false},
	} {
		config := a.client("")
		config.CipherSuites, config.MinVersion = []uint16{c.suite}, c.lowest
		if _, err := get(t, listeners[0], 1, config); (err == nil) != c.ok {
			t.Errorf("suite %x, version %x: unexpected result of the request: %v", c.suite, c.lowest, err)
		}
	}
	old := a.client("")
	old.MinVersion, old.MaxVersion = tls.VersionTLS10, tls.VersionTLS11
	if _, err := get(t, listeners[0], 1, old); err == nil {
		t.Error("TLS 1.1 was accepted")
	}
}

func TestTLSOptionErrors(t *testing.T) {
	a := newAuthority(t)
	good := a.options()
	for want, change := range map[string]func(*TLSOptions){
		"KeyFile and CertFile must both be present": func(o *TLSOptions) { o.KeyFile = "" },
		"no such file":       func(o *TLSOptions) { o.CertFile = "/nonexistent" },
		"private key does":   func(o *TLSOptions) { a.Issue("other"); o.KeyFile = a.File("other.key") },
		"mutually exclusive": func(o *TLSOptions) { o.AllowedCNs, o.AllowedHostnames = []string{"a"}, []string{"b"} },
		"no certificates":    func(o *TLSOptions) { o.TrustedCAFile = good.KeyFile },
		"no revocation list": func(o *TLSOptions) { o.CRLFile, o.TrustedCAFile = good.KeyFile, a.File("ca.crt") },
	} {
		o := good
		change(&o)
		if _, err := NewTLS(o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want an error that contains %q, got %v", want, err)
		}
	}
}

func TestSelfSigned(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "fixtures", "client")
	urls := []url.URL{{Scheme: "https", Host: "127.0.0.1:2379"}, {Scheme: "https", Host: "localhost:2379"}, {Scheme: "unixs", Path: "/s"}}
	pair, err := SelfSigned(dir, urls, 2)
	if err != nil {
		t.Fatal(err)
	}
	config, err := NewTLS(TLSOptions{CertFile: pair.CertFile, KeyFile: pair.KeyFile})
	if err != nil {
		t.Fatal(err)
	}
	listeners := open(t, Options{TLS: config}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	checkAll(t, listeners[0], &tls.Config{InsecureSkipVerify: true})

	cert := served(t, listeners[0])
	if err := errors.Join(cert.VerifyHostname("127.0.0.1"), cert.VerifyHostname("localhost")); err != nil {
		t.Error(err)
	}
	if years := cert.NotAfter.Sub(cert.NotBefore).Hours() / 24 / 365; years != 2 {
		t.Errorf("valid for %v years", years)
	}
	if info, err := os.Stat(pair.KeyFile); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("key file: got info %v and error %v, want mode 0600", info, err)
	}
	if _, err := SelfSigned(dir, urls, 1); err != nil || !served(t, listeners[0]).Equal(cert) {
		t.Errorf("the existing certificate was replaced (%v)", err)
	}
}
