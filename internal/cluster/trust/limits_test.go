package trust

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// operatorCA returns a CA that Keelson has not made. Without a parent it is a root.
func operatorCA(parent *Signer, limits ...func(*x509.Certificate)) *Signer {
	key, template := must(NewKey()), caTemplate(pkix.Name{CommonName: "corp-" + randomSuffix()})
	for _, limit := range limits {
		limit(template)
	}
	issuer, above := &Signer{Cert: template, Key: key}, [][]byte(nil)
	if parent != nil {
		issuer, above = parent, parent.Issuers()
	}
	return must(SignerOf(append(above, must(x509.CreateCertificate(rand.Reader, template, issuer.Cert, key.Public(), issuer.Key))), key))
}

func only(usages ...x509.ExtKeyUsage) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.ExtKeyUsage = usages }
}

func pathLength(n int) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.MaxPathLen, c.MaxPathLenZero = n, n == 0 }
}

func names(certs [][]byte) (all []string) {
	for _, c := range parseAll(certs) {
		all = append(all, c.Subject.CommonName)
	}
	return all
}

func TestChainOfAnIssuingCA(t *testing.T) {
	root := operatorCA(nil)
	middle := operatorCA(root)
	ca := operatorCA(middle)
	// The namesake has the subject of the middle CA, but has signed nothing.
	namesake := operatorCA(nil, func(c *x509.Certificate) { c.RawSubject = middle.Cert.RawSubject })
	found := must(SignerOf([][]byte{namesake.Cert.Raw, root.Cert.Raw, []byte("damaged"), ca.Cert.Raw, middle.Cert.Raw}, ca.Key))
	want := [][]byte{ca.Cert.Raw, middle.Cert.Raw, root.Cert.Raw}
	assert.Equal(t, slices.EqualFunc(found.Issuers(), want, slices.Equal), true)
	assert.Equal(t, fmt.Sprint(names(found.Intermediates())), fmt.Sprint(names(want[:2])))
	assert.Equal(t, len(root.Intermediates()), 0)

	c := clusterWith(found)
	assert.Equal(t, c.AreIssuers(parseAll(want)), true)
	assert.Equal(t, c.AreIssuers(parseAll(want[1:])), false)
	assert.Equal(t, c.AreIssuers(append(parseAll(want), namesake.Cert)), false)

	// After a rotation, a client that trusts only the root must still reach the server's certificate.
	assert.OK(t, c.Rotate(c.signer()))
	next := c.signer()
	assert.Equal(t, fmt.Sprint(names(next.Intermediates())), fmt.Sprint(names([][]byte{next.Cert.Raw, want[0], want[1]})))
	assert.Equal(t, len(next.Issuers()), 1)
}

func TestRootHasNoChain(t *testing.T) {
	root := operatorCA(nil)
	found := must(SignerOf(operatorCA(root).Issuers(), root.Key)) // the file also has a CA below the root
	assert.Equal(t, len(found.Chain), 0)
}

func TestChainFromVersion05GetsTheOperatorsCA(t *testing.T) {
	corp := operatorCA(nil)
	c := clusterWith(corp)
	assert.OK(t, c.Rotate(corp))
	old := c.CAs[c.NewestCA()]
	old.Chain = old.Chain[:1]
	c.CAs[c.NewestCA()] = old
	assert.Equal(t, fmt.Sprint(names(c.signer().Chain)), fmt.Sprint(names([][]byte{old.Cert, corp.Cert.Raw})))
}

func TestSignerOfRefuses(t *testing.T) {
	ca := operatorCA(nil)
	for _, key := range []any{must(NewKey()), "no key"} {
		_, err := SignerOf(ca.Issuers(), key)
		assert.Fails(t, err, "does not belong")
	}
	for _, limit := range []func(*x509.Certificate){
		func(c *x509.Certificate) { c.IsCA = false },
		func(c *x509.Certificate) { c.KeyUsage = x509.KeyUsageDigitalSignature },
	} {
		template := caTemplate(pkix.Name{CommonName: "corp"})
		limit(template)
		_, err := SignerOf([][]byte{must(x509.CreateCertificate(rand.Reader, template, template, ca.Key.Public(), ca.Key))}, ca.Key)
		assert.Fails(t, err, "is not that of a CA")
	}
	assert.OK(t, operatorCA(nil, func(c *x509.Certificate) { c.KeyUsage = 0 }).Check(today))
}

func TestWhatACAMaySign(t *testing.T) {
	from := func(d time.Duration) func(*x509.Certificate) {
		return func(c *x509.Certificate) { c.NotBefore = today.Add(d) }
	}
	until := func(d time.Duration) func(*x509.Certificate) {
		return func(c *x509.Certificate) { c.NotAfter = today.Add(d) }
	}
	for name, c := range map[string]struct {
		ca                     *Signer
		check, rotation, doubt string
	}{
		"a root":                  {ca: operatorCA(nil)},
		"both usages":             {ca: operatorCA(nil, only(x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth))},
		"only servers":            {ca: operatorCA(nil, only(x509.ExtKeyUsageServerAuth)), check: "for clients: the extended key usage in its chain lacks clientAuth"},
		"only clients":            {ca: operatorCA(nil, only(x509.ExtKeyUsageClientAuth)), check: "lacks serverAuth", doubt: "does not name serverAuth"},
		"its root is for clients": {ca: operatorCA(operatorCA(nil, only(x509.ExtKeyUsageClientAuth))), check: "lacks serverAuth", doubt: "does not name serverAuth"},
		"its root has expired":    {ca: operatorCA(operatorCA(nil, until(-time.Hour))), check: "expired on"},
		"valid in a moment":       {ca: operatorCA(nil, from(clockSlack))},
		"not valid yet":           {ca: operatorCA(nil, from(clockSlack+time.Second)), check: "is not valid before"},
		"pathlen 0":               {ca: operatorCA(nil, pathLength(0)), rotation: "allows no further CA"},
		"pathlen 1":               {ca: operatorCA(nil, pathLength(1))},
		"its root has pathlen 1":  {ca: operatorCA(operatorCA(nil, pathLength(1))), rotation: "allows no further CA"},
		"without its root":        {ca: withoutChain(operatorCA(operatorCA(nil))), doubt: "the file lacks the certificate"},
		"only certain subjects":   {ca: operatorCA(nil, permitSubjects), doubt: "permits only certain subjects"},
	} {
		t.Run(name, func(t *testing.T) {
			for want, err := range map[*string]error{&c.check: c.ca.Check(today), &c.rotation: clusterWith(c.ca).Rotate(c.ca)} {
				if *want == "" {
					assert.OK(t, err)
				} else {
					assert.Fails(t, err, *want)
				}
			}
			if got := strings.Join(c.ca.Doubts(), "; "); !strings.Contains(got, c.doubt) || (got == "") != (c.doubt == "") {
				t.Errorf("the doubts are %q, want %q", got, c.doubt)
			}
		})
	}
	assert.OK(t, operatorCA(nil, from(0)).Check(always)) // a clock that was never set judges no date
}

func TestRefusedRotationNamesTheCAWithTheLimit(t *testing.T) {
	for _, root := range []*Signer{operatorCA(nil), operatorCA(nil, pathLength(2))} {
		ca := operatorCA(root, pathLength(0))
		assert.Fails(t, ca.CheckRotation(), "(pathlen) of "+DescribeCA(ca.Cert))
	}
}

// failingKey makes some signatures, and then fails. It cannot be exported.
type failingKey struct {
	crypto.Signer
	left int
}

func (k *failingKey) Sign(random io.Reader, digest []byte, o crypto.SignerOpts) ([]byte, error) {
	if k.left--; k.left < 0 {
		return nil, errors.New("the key has failed")
	}
	return k.Signer.Sign(random, digest, o)
}

func TestFailureOfAKeyIsReported(t *testing.T) {
	c := newCluster(t, "a")
	c.revokeNew("alice")
	ca, before := c.signer(), c.Encode()
	failsAfter := func(n int) *Signer { return &Signer{Cert: ca.Cert, Key: &failingKey{ca.Key, n}} }
	assert.Fails(t, failsAfter(0).CheckServing(), "the key has failed")
	assert.Fails(t, failsAfter(0).CheckRotation(), "the key has failed")
	assert.Fails(t, c.Rotate(failsAfter(1)), "the key has failed") // the trial succeeds
	assert.Equal(t, c.Encode(), before)
	_, err := c.Excerpt().Sign(failsAfter(0))
	assert.Fails(t, err, "the key has failed")
	m, _ := newMachine("b", "b")
	assert.Fails(t, m.VouchedBy(c.id("a"), failsAfter(0).Key), "the key has failed")
	_, err = New(m, failsAfter(0))
	assert.Fails(t, err, "seal the CA's key for b")
}

func withoutChain(ca *Signer) *Signer { return &Signer{Cert: ca.Cert, Key: ca.Key} }

func permitSubjects(c *x509.Certificate) {
	type subtree struct{ Base asn1.RawValue }
	subject := must(asn1.Marshal(pkix.Name{Organization: []string{"corp"}}.ToRDNSequence()))
	value := must(asn1.Marshal(struct {
		Permitted []subtree `asn1:"tag:0"`
	}{[]subtree{{asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: 4, IsCompound: true, Bytes: subject}}}}))
	c.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 30}, Value: value}}
}

func TestServerNames(t *testing.T) {
	_, private, err := net.ParseCIDR("10.0.0.0/8")
	assert.OK(t, err)
	ca := operatorCA(nil, func(c *x509.Certificate) {
		c.PermittedDNSDomains, c.PermittedIPRanges = []string{"corp.example"}, []*net.IPNet{private}
	})
	assert.Equal(t, len(ca.Doubts()), 0)
	c := clusterWith(ca)
	got := func(advertised string) string {
		n := c.ServerNames(c.signer(), "a.b", []string{advertised})
		return fmt.Sprint(n.Name, n.Hosts, n.Forbidden, len(n.Omitted))
	}
	assert.Equal(t, got("a.corp.example"), "a.b[a.corp.example] [] 3")
	assert.Equal(t, got("10.0.0.1"), "a-b[10.0.0.1] [] 3")
	assert.Equal(t, got("other"), "a.b[other] [other] 3")
	assert.OK(t, c.CheckAddress(ca, at("10.0.0.1")))
	assert.Fails(t, c.CheckAddress(ca, at("other")), "forbid the address other")

	// The constraints bind while clients may trust only the operator's CA.
	assert.OK(t, c.Rotate(ca))
	assert.Equal(t, got("other"), "a.b[other] [other] 3")
	c.Retire()
	assert.Equal(t, got("other"), "a.b[other] [] 3")

	c = newCluster(t, "a")
	assert.Equal(t, got("other"), "a.b[127.0.0.1 ::1 localhost other] [] 0")
}

func TestOnlyNameConstraintsForbidAnAddress(t *testing.T) {
	ca := operatorCA(nil, only(x509.ExtKeyUsageClientAuth), func(c *x509.Certificate) { c.PermittedDNSDomains = []string{"corp.example"} })
	assert.OK(t, clusterWith(ca).CheckAddress(ca, at("a.corp.example")))
}

func TestUnsealRefuses(t *testing.T) {
	c := newCluster(t, "a", "b")
	_, err := c.Unseal("unknown", c.seals[c.id("a")])
	assert.Equal(t, err, ErrNoKey)
	_, err = c.Unseal(c.id("a"), c.seals[c.id("b")])
	assert.Fails(t, err, "unseal the CA's key")
	box := c.CAs[c.NewestCA()].Sealed[c.id("a")]
	box[len(box)-1]++
	_, err = c.Unseal(c.id("a"), c.seals[c.id("a")])
	assert.Fails(t, err, "unseal the CA's key")

	var withoutKey bytes.Buffer
	assert.OK(t, must(age.Encrypt(&withoutKey, c.seals[c.id("a")].Recipient())).Close())
	c.CAs[c.NewestCA()].Sealed[c.id("a")] = withoutKey.Bytes()
	_, err = c.Unseal(c.id("a"), c.seals[c.id("a")])
	assert.Fails(t, err, "unseal the CA's key")
}
