package pg

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/test/kit/testcert"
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

	ca := testcert.Root("Keelson test CA")
	server, client := ca.Server("localhost", testcert.Hosts("127.0.0.1")), ca.Client(TLSUser)
	for file, text := range map[string]string{
		files.CA: ca.PEM(), files.Cert: client.PEM(), files.Key: client.KeyPEM(),
		files.serverCert: server.PEM(), files.serverKey: server.KeyPEM(),
	} {
		if err := w.writeFile(file, []byte(text)); err != nil {
			return TLSFiles{}, err
		}
	}
	return files, nil
}
