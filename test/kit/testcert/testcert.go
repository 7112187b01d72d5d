// Package testcert makes authorities, certificates and revocation lists for tests.
package testcert

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"time"
)

// Cert is a certificate with its key.
type Cert struct {
	*x509.Certificate
	Key crypto.Signer
}

// An Option changes a certificate before it is signed. It may also set the key.
type Option func(*Cert)

// Root returns a self-signed authority.
func Root(name string, opts ...Option) *Cert { return (*Cert)(nil).Authority(name, opts...) }

// SelfSigned returns a certificate for any use: as a server's, as a client's, and as its own authority.
func SelfSigned(name string, opts ...Option) *Cert {
	return (*Cert)(nil).sign(name, &x509.Certificate{IsCA: true}, opts)
}

// Authority returns an intermediate authority that c has signed.
func (c *Cert) Authority(name string, opts ...Option) *Cert {
	return c.sign(name, &x509.Certificate{IsCA: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign}, opts)
}

// Client returns a client's certificate that c has signed.
func (c *Cert) Client(name string, opts ...Option) *Cert {
	return c.sign(name, &x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}, opts)
}

// Server returns a certificate for a DNS name that c has signed.
func (c *Cert) Server(name string, opts ...Option) *Cert {
	return c.sign(name, &x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, DNSNames: []string{name}}, opts)
}

// Like gives a certificate the key and the key identifier of another.
func Like(other *Cert) Option {
	return func(c *Cert) { c.Key, c.SubjectKeyId = other.Key, other.SubjectKeyId }
}

// Key gives a certificate this key in place of a new P-256 key.
func Key(key crypto.Signer) Option { return func(c *Cert) { c.Key = key } }

// Hosts adds IP addresses and DNS names to a certificate.
func Hosts(hosts ...string) Option {
	return func(c *Cert) {
		for _, host := range hosts {
			if ip := net.ParseIP(host); ip != nil {
				c.IPAddresses = append(c.IPAddresses, ip)
			} else {
				c.DNSNames = append(c.DNSNames, host)
			}
		}
	}
}

// BothUses makes a certificate valid for a server and for a client.
func BothUses(c *Cert) {
	c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
}

// Expired ends a certificate's validity a minute ago. Other certificates are valid for 30 days.
func Expired(c *Cert) { c.NotAfter = time.Now().Add(-time.Minute) }

func (c *Cert) sign(name string, template *x509.Certificate, opts []Option) *Cert {
	template.Subject, template.BasicConstraintsValid = pkix.Name{CommonName: name}, true
	template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), time.Now().AddDate(0, 0, 30)
	made := &Cert{template, must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	for _, opt := range opts {
		opt(made)
	}
	if c == nil {
		c = made
	}
	made.Certificate = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, template, c.Certificate, made.Key.Public(), c.Key))))
	return made
}

// PEM returns the certificate in PEM.
func (c *Cert) PEM() string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw}))
}

// KeyPEM returns the key in PEM.
func (c *Cert) KeyPEM() string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(c.Key))}))
}

// TLS returns the certificate and its key for a tls.Config.
func (c *Cert) TLS() tls.Certificate {
	return tls.Certificate{Certificate: [][]byte{c.Raw}, PrivateKey: c.Key, Leaf: c.Certificate}
}

// Pool returns a pool that trusts only c.
func (c *Cert) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(c.Certificate)
	return pool
}

// RevocationList returns a list in PEM that the authority c has signed. It has the serial numbers of the certificates.
func (c *Cert) RevocationList(certs ...*x509.Certificate) string {
	now := time.Now()
	list := &x509.RevocationList{Number: big.NewInt(now.UnixNano()), ThisUpdate: now, NextUpdate: c.NotAfter}
	for _, cert := range certs {
		entry := x509.RevocationListEntry{SerialNumber: cert.SerialNumber, RevocationTime: now}
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, entry)
	}
	der := must(x509.CreateRevocationList(rand.Reader, list, c.Certificate, c.Key))
	return string(pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der}))
}

// List returns the certificates without their keys.
func List(certs ...*Cert) (list []*x509.Certificate) {
	for _, c := range certs {
		list = append(list, c.Certificate)
	}
	return list
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
