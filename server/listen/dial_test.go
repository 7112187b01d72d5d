package listen

import (
	"crypto/tls"
	"os"
	"testing"
)

// TestClientTLSFollowsFiles checks that a revocation or a changed CA applies to the next outgoing connection.
func TestClientTLSFollowsFiles(t *testing.T) {
	a := newAuthority(t)
	o := a.options()
	server := a.Issue("server", "127.0.0.1")
	o.TrustedCAFile, o.CRLFile = a.File("ca.crt"), a.File("crl")
	a.Revoke()
	listeners := open(t, Options{TLS: a.tls(TLSOptions{CertFile: o.CertFile, KeyFile: o.KeyFile})}, "https://127.0.0.1:0")
	serve(t, listeners, nil)
	client, err := LoadClientTLS(o, false)
	if err != nil {
		t.Fatal(err)
	}
	dial := func() error {
		c, err := tls.Dial("tcp", listeners[0].Addr().String(), client.Config())
		if err == nil {
			c.Close()
		}
		return err
	}
	if err := dial(); err != nil {
		t.Error(err)
	}
	a.Revoke(server)
	if err := dial(); err == nil {
		t.Error("a revoked certificate is accepted")
	}
	a.Revoke()
	if err := dial(); err != nil {
		t.Error(err)
	}
	if err := os.Rename(newAuthority(t).File("ca.crt"), o.TrustedCAFile); err != nil {
		t.Fatal(err)
	}
	if err := dial(); err == nil {
		t.Error("accepted a certificate of a removed CA")
	}
}
