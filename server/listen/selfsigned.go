package listen

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/walltime"
)

// KeyPair names a certificate and its key.
type KeyPair struct{ CertFile, KeyFile string }

// SelfSigned returns a self-signed certificate for the hosts of urls, stored in dir. It reuses an unexpired certificate.
func SelfSigned(dir string, urls []url.URL, years uint) (KeyPair, error) {
	pair := KeyPair{CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem")}
	if found, err := tls.LoadX509KeyPair(pair.CertFile, pair.KeyFile); err == nil && time.Now().Before(found.Leaf.NotAfter) {
		return pair, nil
	}
	if err := syncdir.MkdirAll(dir); err != nil {
		return KeyPair{}, err
	}
	cert, key, err := selfSigned(urls, years, time.Now())
	if err != nil {
		return KeyPair{}, fmt.Errorf("make a certificate: %w", err)
	}
	if err := writePEM(pair.KeyFile, "EC PRIVATE KEY", key); err != nil {
		return KeyPair{}, err
	}
	return pair, writePEM(pair.CertFile, "CERTIFICATE", cert)
}

func selfSigned(urls []url.URL, years uint, now time.Time) (cert, key []byte, err error) {
	template := &x509.Certificate{
		Subject:               pkix.Name{Organization: []string{"keelson"}},
		NotBefore:             now,
		NotAfter:              now.Add(time.Duration(years) * 365 * 24 * time.Hour),
		KeyUsage:              x509.KeyUsageKeyEncipherment | x509.KeyUsageDigitalSignature | x509.KeyUsageCRLSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
		IsCA:                  true,
	}
	if walltime.Unset(now.UnixMilli()) { // the certificate would expire when the clock is set
		template.NotAfter = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) // no expiry, by RFC 5280
	}
	for _, u := range urls {
		if ip := net.ParseIP(u.Hostname()); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else if u.Hostname() != "" {
			template.DNSNames = append(template.DNSNames, u.Hostname())
		}
	}
	private, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	if cert, err = x509.CreateCertificate(rand.Reader, template, template, &private.PublicKey, private); err != nil {
		return nil, nil, err
	}
	key, err = x509.MarshalECPrivateKey(private)
	return cert, key, err
}

func writePEM(path, kind string, der []byte) error {
	return os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
}
