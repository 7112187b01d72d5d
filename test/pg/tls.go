package pg

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"time"
)

// TLSUser is a superuser who logs in with a client certificate instead of a password. The user exists only with Options.TLS.
const TLSUser = "keelson_tls"

// TLSFiles are the paths of PEM files. A client verifies the server with CA, and authenticates with Cert and Key.
type TLSFiles struct {
	CA, Cert, Key string

	serverCert, serverKey string
}

// TLSFiles returns the files for clients. All servers that this Go process starts share these files.
func (s *Server) TLSFiles() TLSFiles { return s.workspace.tls }

// TLSURL returns a URL that connects as TLSUser with a client certificate, and verifies the server. Options.TLS must be set.
func (s *Server) TLSURL(database string) string {
	files := s.workspace.tls
	return clientURL(s.Address(), url.User(TLSUser), database, url.Values{
		"sslmode": {"verify-full"}, "sslrootcert": {files.CA}, "sslcert": {files.Cert}, "sslkey": {files.Key},
	})
}

// TLSPasswordURL is like TLSURL, but the client logs in as Superuser with the password, and sends no certificate.
func (s *Server) TLSPasswordURL(database string) string {
	return clientURL(s.Address(), url.UserPassword(Superuser, s.Password()), database, url.Values{
		"sslmode": {"verify-full"}, "sslrootcert": {s.workspace.tls.CA},
	})
}

// RenewTLS switches new connections to certificates from a new CA. It returns the new client files. The old files stay on disk.
func (s *Server) RenewTLS(ctx context.Context) (TLSFiles, error) {
	files, err := s.workspace.makeTLS(s.Name() + "-tls-" + rand.Text())
	if err != nil {
		return TLSFiles{}, fmt.Errorf("pg: renew TLS: %w", err)
	}
	return files, errors.Join(s.Set(ctx, "ssl_ca_file", files.CA), s.Set(ctx, "ssl_cert_file", files.serverCert), s.Set(ctx, "ssl_key_file", files.serverKey))
}

// makeTLS creates a CA and issues a server certificate and a client certificate. It writes the PEM files into the named subdirectory.
func (w *workspace) makeTLS(name string) (TLSFiles, error) {
	dir := filepath.Join(w.dir, name)
	if err := os.Mkdir(dir, 0o700); err != nil {
		return TLSFiles{}, err
	}
	if err := w.chown(dir); err != nil {
		return TLSFiles{}, err
	}
	path := func(name string) string { return filepath.Join(dir, name) }
	files := TLSFiles{CA: path("ca.crt"), Cert: path("client.crt"), Key: path("client.key"),
		serverCert: path("server.crt"), serverKey: path("server.key")}

	ca := certificate(1, "Keelson test CA")
	ca.IsCA, ca.BasicConstraintsValid, ca.KeyUsage = true, true, x509.KeyUsageCertSign
	caKey, err := w.issue(ca, issuer{cert: ca}, files.CA, path("ca.key"))
	if err != nil {
		return TLSFiles{}, err
	}
	by := issuer{cert: ca, key: caKey}
	server := certificate(2, "localhost")
	server.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	server.DNSNames, server.IPAddresses = []string{"localhost"}, []net.IP{net.IPv4(127, 0, 0, 1)}
	if _, err := w.issue(server, by, files.serverCert, files.serverKey); err != nil {
		return TLSFiles{}, err
	}
	client := certificate(3, TLSUser)
	client.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	_, err = w.issue(client, by, files.Cert, files.Key)
	return files, err
}

func certificate(serial int64, name string) *x509.Certificate {
	return &x509.Certificate{
		SerialNumber: big.NewInt(serial),
		Subject:      pkix.Name{CommonName: name},
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(24 * time.Hour),
		KeyUsage:     x509.KeyUsageDigitalSignature,
	}
}

// issuer is the CA that signs a new certificate. If key is nil, the new certificate is self-signed.
type issuer struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// issue creates a key and a signed certificate, and writes both to files.
func (w *workspace) issue(cert *x509.Certificate, by issuer, certPath, keyPath string) (crypto.Signer, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	if by.key == nil {
		by.key = key
	}
	signed, err := x509.CreateCertificate(rand.Reader, cert, by.cert, key.Public(), by.key)
	if err != nil {
		return nil, err
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	if err := w.writeFile(certPath, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})); err != nil {
		return nil, err
	}
	return key, w.writeFile(keyPath, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encoded}))
}
