package trust

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
)

// MemberName is the only name in a peer certificate. Members trust each other by their keys, so a machine can change its address.
const MemberName = "keelson-member"

// ServerLifetime is how long a machine's certificates for the client port are valid.
const ServerLifetime = 365 * 24 * time.Hour

var (
	// always is where a clock begins that was never set. rustls cannot parse an earlier date.
	always = time.Unix(0, 0).UTC()
	// never is the end that RFC 5280 reserves for a certificate that does not expire.
	never = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
)

// NewKey returns a key for a machine, a CA or a client.
func NewKey() (crypto.Signer, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// PeerCertificate returns a machine's self-signed certificate, in DER. It names the machine's Recipient, so no other machine can change that.
func PeerCertificate(key crypto.Signer, recipient string) ([]byte, error) {
	self := &x509.Certificate{
		Subject: pkix.Name{CommonName: recipient}, DNSNames: []string{MemberName}, NotBefore: always, NotAfter: never,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	return x509.CreateCertificate(rand.Reader, self, self, key.Public(), key)
}

// randomSuffix makes subjects differ, because verifiers look an issuer up by its subject.
func randomSuffix() string { return strings.ToLower(rand.Text()[:8]) }

// Signer is a CA with its key.
type Signer struct {
	Cert *x509.Certificate
	// Chain is Authority.Chain.
	Chain [][]byte
	Key   crypto.Signer
}

const ownPrefix = "keelson-ca-"

// IsOwnCA reports whether NewSigner has made the CA, so that it belongs to a cluster.
func IsOwnCA(ca *x509.Certificate) bool {
	return ca.IsCA && strings.HasPrefix(ca.Subject.CommonName, ownPrefix)
}

// NewSigner makes a CA.
func NewSigner() (*Signer, error) {
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	self := caTemplate(pkix.Name{CommonName: ownPrefix + randomSuffix()})
	der, err := x509.CreateCertificate(rand.Reader, self, self, key.Public(), key)
	if err != nil {
		return nil, err
	}
	return SignerOf([][]byte{der}, key)
}

func caTemplate(subject pkix.Name) *x509.Certificate {
	return &x509.Certificate{
		Subject: subject, NotBefore: always, NotAfter: never, IsCA: true, BasicConstraintsValid: true, MaxPathLen: -1,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
	}
}

// SignerOf finds the certificate of a key, and checks that it is a CA's. The other certificates, in any order, may make its chain.
func SignerOf(certs [][]byte, key any) (*Signer, error) {
	pool := parseAll(certs)
	private, _ := key.(crypto.Signer)
	i := slices.IndexFunc(pool, func(c *x509.Certificate) bool {
		public, _ := c.PublicKey.(interface{ Equal(crypto.PublicKey) bool })
		return private != nil && public != nil && public.Equal(private.Public())
	})
	if i < 0 {
		return nil, errors.New("the key does not belong to the CA's certificate")
	}
	cert := pool[i]
	if !cert.IsCA || cert.KeyUsage != 0 && cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		return nil, fmt.Errorf("the certificate of %q is not that of a CA", cert.Subject.CommonName)
	}
	return &Signer{Cert: cert, Chain: chainAbove(cert, pool), Key: private}, nil
}

// ID returns the CA's fingerprint.
func (s *Signer) ID() string { return Fingerprint(s.Cert.Raw) }

// successor makes a CA whose chain leads to s. So a client that knows only s still verifies the servers after a rotation.
func (s *Signer) successor() (*Signer, error) {
	next, err := NewSigner()
	if err != nil {
		return nil, err
	}
	same := caTemplate(next.Cert.Subject)
	same.SubjectKeyId = next.Cert.SubjectKeyId
	cross, err := x509.CreateCertificate(rand.Reader, same, s.Cert, next.Key.Public(), s.Key)
	above := s.Chain
	if !IsOwnCA(s.Cert) {
		above = append([][]byte{s.Cert.Raw}, above...)
	} else if links := parseAll(above); len(links) >= maxChain && IsOwnCA(links[maxChain-1]) {
		above = above[:maxChain-1]
	}
	next.Chain = append([][]byte{cross}, above...)
	return next, err
}

// Leaf describes a certificate to sign.
type Leaf struct {
	Name string
	Key  crypto.PublicKey
	// Hosts are the names and IP addresses of a server. Without any, the certificate is a client's.
	Hosts   []string
	Expires time.Time
}

func (l Leaf) template() *x509.Certificate {
	t := &x509.Certificate{
		Subject: pkix.Name{CommonName: l.Name}, NotBefore: always, NotAfter: stamp(l.Expires), BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	for _, host := range l.Hosts {
		t.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
		if ip := net.ParseIP(host); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
		} else {
			t.DNSNames = append(t.DNSNames, strings.TrimSuffix(host, "."))
		}
	}
	return t
}

// Sign returns a new certificate.
func (s *Signer) Sign(l Leaf) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, l.template(), s.Cert, l.Key, s.Key)
	if err != nil {
		return nil, fmt.Errorf("sign the certificate of %s: %w", l.Name, err)
	}
	return x509.ParseCertificate(der)
}

// OwnExpiry returns the end of a certificate that a machine signs for itself now. With an unset clock the certificate never expires,
// because it would already have expired for clients that know the real date.
func OwnExpiry(now time.Time) time.Time {
	if walltime.Unset(now.UnixMilli()) {
		return never
	}
	return now.Add(ServerLifetime)
}

// Outdated reports whether a machine must replace its certificate by the wanted one, whose end comes from OwnExpiry.
// A clock that has gone back shortens no certificate, because the clients may know the real date.
func (s *Signer) Outdated(has *x509.Certificate, wanted Leaf) bool {
	t := wanted.template()
	key, _ := has.PublicKey.(interface{ Equal(crypto.PublicKey) bool })
	same := key != nil && key.Equal(wanted.Key) && has.Subject.CommonName == wanted.Name && slices.Equal(has.ExtKeyUsage, t.ExtKeyUsage) &&
		slices.Equal(has.DNSNames, t.DNSNames) && slices.EqualFunc(has.IPAddresses, t.IPAddresses, net.IP.Equal)
	if !same || has.NotBefore.Before(always) || has.CheckSignatureFrom(s.Cert) != nil || has.NotAfter.Equal(never) != t.NotAfter.Equal(never) {
		return true
	}
	return has.NotAfter.Before(t.NotAfter.Add(-ServerLifetime / 2))
}

// The certificates above a CA are those of the operator's root, and the cross-signed ones of earlier rotations.

// chainAbove returns the certificates of the pool that lead from ca towards a root, in that order. The chain of a self-signed CA
// begins with its cross-signed certificate.
func chainAbove(ca *x509.Certificate, pool []*x509.Certificate) (chain [][]byte) {
	pool = slices.DeleteFunc(slices.Clone(pool), ca.Equal)
	isNext := func(c *x509.Certificate) bool { return signedBy(ca, c) }
	if selfSigned(ca) {
		isNext = func(c *x509.Certificate) bool { return KeyID(c) == KeyID(ca) && !selfSigned(c) }
	}
	for i := slices.IndexFunc(pool, isNext); i >= 0; {
		last := pool[i]
		if chain = append(chain, last.Raw); selfSigned(last) {
			break
		}
		pool = slices.DeleteFunc(pool, last.Equal)
		i = slices.IndexFunc(pool, func(c *x509.Certificate) bool { return signedBy(last, c) })
	}
	return chain
}

// Issuers returns the certificates that a client needs to trust this CA: its own, and those up to its root. OpenSSL accepts no
// chain that ends below a root.
func (s *Signer) Issuers() [][]byte {
	if selfSigned(s.Cert) {
		return [][]byte{s.Cert.Raw}
	}
	return append([][]byte{s.Cert.Raw}, s.Chain...)
}

// longestPath returns the certificates between a leaf and the oldest or highest CA that a client may trust, that CA included.
func (s *Signer) longestPath() []*x509.Certificate {
	if selfSigned(s.Cert) && len(s.Chain) > 0 {
		return parseAll(s.Chain)
	}
	return parseAll(s.Issuers())
}

// Intermediates returns the certificates that a server sends with its own.
func (s *Signer) Intermediates() (all [][]byte) {
	for _, c := range s.longestPath() {
		if !selfSigned(c) {
			all = append(all, c.Raw)
		}
	}
	return all
}

// AreIssuers reports whether the certificates are CAs of the record, alone or with the certificates above them.
func (r *Record) AreIssuers(certs []*x509.Certificate) bool {
	var known [][]byte
	for _, c := range certs {
		if ca, recorded := r.CAs[Fingerprint(c.Raw)]; recorded {
			known = append(append(known, ca.Cert), ca.Chain...)
		}
	}
	return !slices.ContainsFunc(certs, func(c *x509.Certificate) bool { return !hasCertificate(known, c.Raw) })
}

func selfSigned(cert *x509.Certificate) bool { return bytes.Equal(cert.RawIssuer, cert.RawSubject) }

// signedBy reports whether the key of parent has signed cert.
func signedBy(cert, parent *x509.Certificate) bool {
	return bytes.Equal(cert.RawIssuer, parent.RawSubject) && cert.CheckSignatureFrom(parent) == nil
}

func hasCertificate(all [][]byte, der []byte) bool {
	return slices.ContainsFunc(all, func(other []byte) bool { return bytes.Equal(other, der) })
}

// parseAll leaves out what it cannot parse.
func parseAll(all [][]byte) (certs []*x509.Certificate) {
	for _, der := range all {
		if cert, err := x509.ParseCertificate(der); err == nil {
			certs = append(certs, cert)
		}
	}
	return certs
}
