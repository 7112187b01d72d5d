package listen

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// renewal is a server whose certificate has an intermediate.
type renewal struct {
	*authority
	issuer, first *testcert.Cert
	server        *TLS
}

var (
	forPeers   = Purpose{Hosts: []string{"a.test", "never.test"}, Serves: true, Dials: true, Mutual: true}
	forClients = Purpose{Hosts: forPeers.Hosts, Serves: true}
)

func newRenewal(t *testing.T, p Purpose) *renewal {
	r := &renewal{authority: newAuthority(t)}
	r.issuer = r.CA.Authority("issuer")
	r.first = r.renew(r.issuer)
	r.write("own.crt", r.first.PEM()+r.issuer.PEM())
	r.Revoke()
	r.server = r.tls(TLSOptions{
		CertFile: r.File("own.crt"), KeyFile: r.File("own.key"), TrustedCAFile: r.File("ca.crt"), CRLFile: r.File("crl"),
		AllowedCNs: []string{"own"}, Purpose: &p,
	})
	return r
}

func (r *renewal) renew(ca *testcert.Cert, more ...testcert.Option) *testcert.Cert {
	c := ca.Client("own", append([]testcert.Option{testcert.BothUses, testcert.Hosts("a.test")}, more...)...)
	r.Save("own", c)
	return c
}

func (r *renewal) write(name, text string) {
	if err := os.WriteFile(r.File(name), []byte(text), 0o600); err != nil {
		r.t.Fatal(err)
	}
}

func (r *renewal) wantInUse(c *testcert.Cert) {
	r.t.Helper()
	if !r.server.files.current().Certificates[0].Leaf.Equal(c.Certificate) {
		r.t.Errorf("another certificate is in use; the check says %v", r.server.Check())
	}
}

func inAnHour(c *testcert.Cert) { c.NotBefore = time.Now().Add(time.Hour) }

func TestRefusedRenewals(t *testing.T) {
	with := func(o testcert.Option) func(*renewal) { return func(r *renewal) { r.renew(r.CA, o) } }
	for _, c := range []struct {
		cause     string
		onlyPeers bool
		change    func(*renewal)
	}{
		{"unknown CA", false, func(r *renewal) { r.renew(testcert.Root("ca")) }},
		{"expired at", false, with(testcert.Expired)},
		{"not valid before", false, with(inAnHour)},
		{"advertised name a.test", false, with(func(c *testcert.Cert) { c.DNSNames = []string{"never.test"} })},
		{"serverAuth", false, with(func(c *testcert.Cert) { c.ExtKeyUsage = c.ExtKeyUsage[1:] })},
		{"clientAuth", true, with(func(c *testcert.Cert) { c.ExtKeyUsage = c.ExtKeyUsage[:1] })},
		{"allowed names", true, with(func(c *testcert.Cert) { c.Subject.CommonName = "other" })},
		{"revoked by", false, func(r *renewal) { r.Revoke(r.renew(r.CA)) }},
		{"intermediate", false, func(r *renewal) { r.renew(r.issuer) }},
		{"does not match", false, func(r *renewal) { r.write("own.key", r.CA.KeyPEM()) }},
		{"not trusted by the CAs in", true, func(r *renewal) { r.Save("ca", testcert.Root("other")) }},
		{"no certificates", false, func(r *renewal) { r.write("ca.crt", "") }},
		{"no such file", false, func(r *renewal) { os.Remove(r.File("crl")) }},
	} {
		for _, p := range []Purpose{forPeers, forClients} {
			r := newRenewal(t, p)
			c.change(r)
			switch err := r.server.Check(); {
			case c.onlyPeers && !p.Mutual:
				if err != nil {
					t.Errorf("%s: refused for clients: %v", c.cause, err)
				}
			case err == nil || !strings.Contains(err.Error(), c.cause) || !strings.Contains(err.Error(), r.File("")):
				t.Errorf("%+v: got %v, want the file and %q", p, err, c.cause)
			default:
				r.wantInUse(r.first)
			}
		}
	}
}

func TestNewCAInAnyOrder(t *testing.T) {
	ca := testcert.Root("new")
	own := ca.Client("own", testcert.BothUses, testcert.Hosts("a.test"))
	files := [][2]string{{"ca.crt", ca.PEM()}, {"own.crt", own.PEM()}, {"own.key", own.KeyPEM()}}
	for _, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
		for _, p := range []Purpose{forPeers, forClients} {
			r := newRenewal(t, p)
			for _, i := range order {
				r.wantInUse(r.first)
				r.write(files[i][0], files[i][1])
			}
			r.wantInUse(own)
		}
	}
}

func TestServerOfAnotherCAThanItsClients(t *testing.T) {
	r := newRenewal(t, forClients)
	r.Save("ca", testcert.Root("clients"))
	r.wantInUse(r.renew(r.CA))
	r.wantInUse(r.renew(testcert.Root("third")))
}

func TestRefusalEndsWithTime(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		r := newRenewal(t, forClients)
		early := r.renew(r.CA, inAnHour)
		for _, name := range []string{"own.crt", "own.key", "ca.crt", "crl"} { // otherwise each handshake reads them
			if err := os.Chtimes(r.File(name), time.Time{}, time.Now().Add(-time.Hour)); err != nil {
				t.Fatal(err)
			}
		}
		r.wantInUse(r.first)
		time.Sleep(2 * time.Hour)
		r.wantInUse(early)

		doubtful := r.renew(testcert.Root("other"))
		r.wantInUse(early)
		time.Sleep(time.Until(early.NotAfter) + time.Second)
		r.wantInUse(doubtful)
	})
}

func TestRevocationDespiteRefusal(t *testing.T) {
	r := newRenewal(t, forPeers)
	r.renew(r.CA, testcert.Expired)
	r.Save("ca", testcert.Root("other"))
	r.Revoke(r.first)
	r.wantInUse(r.first)
	stolen := tls.ConnectionState{PeerCertificates: []*x509.Certificate{r.first.Certificate}}
	if err := r.server.files.current().VerifyConnection(stolen); !errors.Is(err, ErrRevoked) {
		t.Errorf("got %v, want ErrRevoked", err)
	}
}
