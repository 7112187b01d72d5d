package cluster

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"io/fs"
	"net"
	"os"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

// authority signs the certificates of one cluster.
type authority struct{ ca *testcert.Cert }

// keyPair is a certificate and its key, as PEM.
type keyPair struct{ certificate, key []byte }

func newAuthority() (*authority, error) { return &authority{testcert.Root("kubernetes")}, nil }

// pem returns the authority's own certificate.
func (a *authority) pem() []byte { return []byte(a.ca.PEM()) }

// server issues a certificate for loopback and for the cluster's kubernetes service.
func (a *authority) server() (keyPair, error) {
	template := certificateTemplate("kube-apiserver")
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	template.DNSNames = []string{"localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"}
	template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1), firstServiceIP}
	return a.issue(template)
}

// client issues a certificate for the given user and groups.
func (a *authority) client(user string, groups ...string) (keyPair, error) {
	template := certificateTemplate(user)
	template.Subject.Organization = groups
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	return a.issue(template)
}

// issue signs a certificate with the template's subject, uses and addresses.
func (a *authority) issue(template *x509.Certificate) (keyPair, error) {
	c := a.ca.Client(template.Subject.CommonName, func(c *testcert.Cert) {
		c.Subject, c.ExtKeyUsage = template.Subject, template.ExtKeyUsage
		c.DNSNames, c.IPAddresses = template.DNSNames, template.IPAddresses
	})
	return keyPair{certificate: []byte(c.PEM()), key: []byte(c.KeyPEM())}, nil
}

func certificateTemplate(commonName string) *x509.Certificate {
	return &x509.Certificate{Subject: pkix.Name{CommonName: commonName}}
}

// ensureKey writes a new key unless the file exists. The signing key for service account tokens must survive a restart.
func ensureKey(file string) error {
	if _, err := os.Stat(file); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return err
	}
	return os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}), 0o600)
}
