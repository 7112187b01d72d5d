package setupcmd

import (
	"context"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func TestEveryClientTakesTheCertificates(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"no date before 1970":            noEarlyDate,
		"an issuing CA before its root":  func(t *testing.T) { issuingCA(t, false) },
		"an issuing CA after its root":   func(t *testing.T) { issuingCA(t, true) },
		"no room for another CA":         limitedPath,
		"a CA with an ML-DSA key":        postQuantumCA,
		"name constraints":               constrainedNames,
		"a CA from 0.5 only for clients": clientsOnlyCA,
	})
}

func certificatesIn(t *testing.T, path string) (all []*x509.Certificate) {
	for block, rest := pem.Decode(nodetest.Must[[]byte](t)(os.ReadFile(path))); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "CERTIFICATE" {
			all = append(all, nodetest.Must[*x509.Certificate](t)(x509.ParseCertificate(block.Bytes)))
		}
	}
	return all
}

// rustls cannot parse such a date.
func noEarlyDate(t *testing.T) {
	a := newSite(t, "").machine("a").found()
	a.must(CertRotateCA)
	a.issue("app", a.path("app"))
	check := func() {
		t.Helper()
		for _, file := range append(nodetest.Must[[]string](t)(filepath.Glob(a.path("*", "*.crt"))), a.path("pki", config.PKISignerFile)) {
			for _, c := range certificatesIn(t, file) {
				if c.NotBefore.Unix() != 0 {
					t.Errorf("%s in %s begins at %v", c.Subject, file, c.NotBefore)
				}
			}
		}
	}
	check()

	a.stop()
	ca := nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki")))
	for _, name := range []string{config.PKIServerFile, config.PKIAdminFile} { // as version 0.5 has made them
		old := certificatesIn(t, a.path("pki", name))[0]
		old.NotBefore = time.Unix(0, 0).AddDate(0, 0, -1)
		der := nodetest.Must[[]byte](t)(x509.CreateCertificate(rand.Reader, old, ca.Cert, old.PublicKey, ca.Key))
		assert.OK(t, os.WriteFile(a.path("pki", name), pki.EncodeCertificates(der), 0o600))
	}
	a.start().awaitVoters("a")
	check()
}

// foundWith is like found, with a file that has the CA's key and the given certificates.
func (m *certServer) foundWith(ca *testcert.Cert, certs ...*testcert.Cert) *certServer {
	m.t.Helper()
	text := ca.KeyPEM()
	for _, c := range certs {
		text += c.PEM()
	}
	assert.OK(m.t, os.WriteFile(m.path("given.pem"), []byte(text), 0o600))
	given := nodetest.Must[*trust.Signer](m.t)(pki.ReadCA(m.path("given.pem")))
	assert.OK(m.t, pki.Founder{Dir: m.path("pki"), Self: m.Self, CA: given, Machine: m.system}.Found(m.t.Context()))
	m.start().awaitVoters(m.Name)
	return m
}

func trusting(c *tls.Config, ca *testcert.Cert) *tls.Config {
	c = c.Clone()
	c.RootCAs = ca.Pool()
	return c
}

func longLived(c *testcert.Cert) { c.NotAfter = time.Now().AddDate(5, 0, 0) }

func issuingCA(t *testing.T, rootFirst bool) {
	root := testcert.Root("root", longLived)
	middle := root.Authority("middle", longLived)
	issuing := middle.Authority("issuing", func(c *testcert.Cert) { c.NotAfter = time.Now().Add(time.Minute) })
	file := []*testcert.Cert{issuing, testcert.Root("unrelated"), middle, root}
	if rootFirst {
		slices.Reverse(file)
	}
	s := newSite(t, "")
	a, b := s.machine("a").foundWith(issuing, file...), s.machine("b")
	b.join(a)
	a.issue("app", a.path("app"))
	client := a.issue("app", a.path("app")) // the second run must know its own ca.crt
	// OpenSSL needs a chain that ends at a root.
	if !slices.EqualFunc(certificatesIn(t, a.path("app", "ca.crt")), testcert.List(issuing, middle, root), (*x509.Certificate).Equal) {
		t.Error("ca.crt does not lead from the issuing CA to the root")
	}
	assert.Equal(t, len(certificatesIn(t, b.path("pki", config.PKIServerFile))), 3)
	stranger := trusting(client, root)
	stranger.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return new(root.Client("root").TLS()), nil
	}
	a.refuses("a client of the root", stranger)
	for rotations := range 5 {
		if rotations > 0 {
			a.must(CertRotateCA)
		}
		for _, ca := range file {
			if err := a.try(trusting(client, ca)); (err == nil) == (ca.Subject.CommonName == "unrelated") {
				t.Fatalf("after %d rotations a client that trusts %s gets the error %v", rotations, ca.Subject, err)
			}
		}
	}
	time.Sleep(time.Minute)
	assert.Equal(t, a.condition(condition.CertificateExpiring), "") // the old CA has expired
	assert.OK(t, a.try(a.issue("app", a.path("app"))))
}

// The kubeadm of Kubernetes 1.38 can make such a CA for etcd.
func postQuantumCA(t *testing.T) {
	ca := testcert.Root("root", longLived, testcert.Key(nodetest.Must[*mldsa.PrivateKey](t)(mldsa.GenerateKey(mldsa.MLDSA87()))))
	s := newSite(t, "")
	a, b := s.machine("a").foundWith(ca, ca), s.machine("b")
	b.join(a)
	kept, revoked := a.issue("kept", a.path("kept")), a.issue("revoked", a.path("revoked"))
	a.must(CertRevoke, "revoked")
	a.must(CertRotateCA)
	assert.OK(t, a.try(kept))
	a.refuses("a revoked client", revoked)
}

func limitedPath(t *testing.T) {
	length := func(n int) testcert.Option {
		return func(c *testcert.Cert) { c.MaxPathLen, c.MaxPathLenZero = n, n == 0 }
	}
	s, free, tight, last := newSite(t, ""), testcert.Root("root"), testcert.Root("root", length(1)), testcert.Root("root", length(0))
	for _, file := range [][]*testcert.Cert{{free.Authority("issuing", length(0)), free}, {tight.Authority("issuing"), tight}, {last}} {
		a := s.machine("a").foundWith(file[0], file...)
		client := trusting(a.issue("app", t.TempDir()), file[len(file)-1])
		for _, args := range [][]string{{"--dry-run"}, nil} {
			_, err := a.run(CertRotateCA, args...)
			assert.Fails(t, err, "(pathlen)")
		}
		assert.OK(t, a.try(client))
		assert.Equal(t, a.condition(condition.CertificateUnusable), "")
	}
}

func constrainedNames(t *testing.T) {
	root := testcert.Root("root", func(c *testcert.Cert) {
		c.PermittedDNSDomains, c.ExcludedIPRanges = []string{"corp.example"}, []*net.IPNet{{IP: net.IP{127, 0, 0, 2}, Mask: net.CIDRMask(32, 32)}}
	})
	issuing := root.Authority("issuing")
	s := newSite(t, "")
	a := s.machine("a.lan").foundWith(issuing, issuing, root)
	client := trusting(a.issue("app", t.TempDir()), root)
	assert.OK(t, a.try(client))
	assert.Equal(t, a.serverCertificate().Subject.CommonName, "a-lan") // OpenSSL would take a.lan for a forbidden host

	b := s.machineAt("b", trust.Address{ClientURL: "https://127.0.0.2:2379", PeerURL: "https://127.0.0.2:2380"})
	_, err := b.newcomer(a.invite()).Check(t.Context())
	assert.Fails(t, err, "forbid the address 127.0.0.2")

	a.stop()
	settings := string(nodetest.Must[[]byte](t)(os.ReadFile(a.path("keelson.yaml"))))
	settings = strings.Replace(settings, "advertise-client-urls: "+a.ClientURL, "advertise-client-urls: "+a.ClientURL+",https://127.0.0.2:2379", 1)
	assert.OK(t, os.WriteFile(a.path("keelson.yaml"), []byte(settings), 0o600))
	a.start().awaitVoters("a.lan")
	contains(t, a.condition(condition.CertificateUnusable), "forbid the address 127.0.0.2")
	assert.OK(t, a.try(client))

	a.must(CertRotateCA)
	assert.OK(t, a.try(client))
	a.findsOut(condition.CertificateUnusable, func() { a.must(CertRotateCA, "--finish", "--force") })
	assert.OK(t, a.serverCertificate().VerifyHostname("127.0.0.2"))
	assert.Equal(t, a.condition(condition.CertificateUnusable), "")
}

// clientsOnlyCA has a directory that init would refuse today.
func clientsOnlyCA(t *testing.T) {
	ca := testcert.Root("corp")
	a := newSite(t, "").machine("a").foundWith(ca, ca)
	a.stop()
	limited := testcert.Root("corp", testcert.Like(ca), func(c *testcert.Cert) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth} })
	signer := nodetest.Must[*trust.Signer](t)(trust.SignerOf([][]byte{limited.Raw}, ca.Key))
	r := nodetest.Must[*trust.Record](t)(trust.New(a.record().List()[0], signer))
	assert.OK(t, os.WriteFile(a.path("pki", config.PKIRecordFile), []byte(r.Encode()), 0o600))
	a.beginEmpty().awaitVoters("a")
	contains(t, a.condition(condition.CertificateUnusable), "lacks serverAuth")
	a.findsOut(condition.CertificateUnusable, func() {
		a.must(CertRotateCA)
		a.must(CertRotateCA, "--finish")
	})
	client := a.issue("app", t.TempDir())
	await.Success(t, "a client of the new CA", func(context.Context) error { return a.try(client) })
	assert.Equal(t, a.condition(condition.CertificateUnusable), "")
}
