package etcdclient

import (
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// TestMain sets the proxy, because package http reads the variables only once. Connections to 127.0.0.1 do not use it.
func TestMain(m *testing.M) {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }))
	defer proxy.Close()
	os.Setenv("HTTPS_PROXY", strings.Replace(proxy.URL, "//", "//user:secret@", 1))
	os.Unsetenv("NO_PROXY")
	os.Unsetenv("no_proxy")
	m.Run()
}

func serve(t *testing.T, opts ...grpc.ServerOption) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	assert.OK(t, err)
	s := grpc.NewServer(opts...)
	go s.Serve(l)
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

func TestCauses(t *testing.T) {
	ca, here := testcert.Root("ours"), testcert.Hosts("127.0.0.1")
	secure := func(cert *testcert.Cert, version uint16) string {
		return "https://" + serve(t, grpc.Creds(credentials.NewTLS(&tls.Config{
			Certificates: []tls.Certificate{cert.TLS()}, ClientCAs: ca.Pool(), ClientAuth: tls.RequireAndVerifyClientCert, MaxVersion: version,
			VerifyConnection: func(state tls.ConnectionState) error {
				if state.PeerCertificates[0].Subject.CommonName == "thief" {
					return errors.New("revoked")
				}
				return nil
			},
		})))
	}
	old := func(c *testcert.Cert) {
		c.NotBefore, c.NotAfter = time.Unix(0, 0), time.Date(1999, 2, 3, 4, 5, 0, 0, time.UTC)
	}
	good, alice := secure(ca.Server("s", here), 0), ca.Client("alice")
	for name, c := range map[string]struct {
		endpoint string
		client   *testcert.Cert
		text     string
	}{
		"a good client":      {good, alice, ""},
		"revoked":            {good, ca.Client("thief"), `"thief"`},
		"revoked in TLS 1.2": {secure(ca.Server("s", here), tls.VersionTLS12), ca.Client("thief"), "revoked"},
		"expired":            {good, ca.Client("alice", old), "1999-02-03 04:05"},
		"a foreign client":   {good, testcert.Root("theirs").Client("alice"), `"theirs"`},
		"no certificate":     {good, nil, "--cert"},
		"an expired server":  {secure(ca.Server("s", here, old), 0), alice, "1999-02-03 04:05 UTC, and this machine's clock says 2"},
		"a foreign server":   {secure(testcert.Root("theirs").Server("s", here), 0), alice, `"theirs"`},
		"another name":       {secure(ca.Server("s"), 0), alice, `["s"]`},
		"http for https":     {strings.Replace(good, "https", "http", 1), nil, "https://"},
		"https for http":     {"https://" + serve(t), alice, "http://"},
		"a proxy":            {"https://store.invalid:2379", alice, "(403 Forbidden). To connect directly, add store.invalid to NO_PROXY"},
		"a dead socket":      {"unix://" + deadSocket(t), nil, "no server listens"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			o := Options{CAFile: dir + "/ca.crt"}
			assert.OK(t, ca.Write(dir+"/ca"))
			if c.client != nil {
				o.CertFile, o.KeyFile = dir+"/client.crt", dir+"/client.key"
				assert.OK(t, c.client.Write(dir+"/client"))
			}
			d, err := NewDialer(o)
			assert.OK(t, err)
			conn, err := d.Reach(t.Context(), c.endpoint)
			if c.text == "" {
				assert.OK(t, err)
				assert.OK(t, conn.Close())
				return
			}
			got, ok := errors.AsType[*ConnectError](err)
			if !ok || !strings.Contains(err.Error(), c.text) || strings.Contains(err.Error(), "secret") {
				t.Errorf("got %#v (%v), want %q", got, err, c.text)
			}
		})
	}
}

func deadSocket(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "s")
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	assert.OK(t, err)
	l.SetUnlinkOnClose(false)
	assert.OK(t, l.Close())
	return path
}
