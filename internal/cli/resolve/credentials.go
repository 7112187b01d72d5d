package resolve

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
)

// kubeadmClient is the name of the pair that kubeadm puts beside etcd's CA.
const kubeadmClient = "healthcheck-client"

// addClientCAs adds the CAs of the server's clients to a pool. They have usually signed the other members' certificates too.
func (s *Server) addClientCAs(pool *x509.CertPool, use x509.ExtKeyUsage) error {
	all, err := s.clientCAs(use)
	for _, cert := range all {
		pool.AddCert(cert)
	}
	return err
}

func (s *Server) clientCAs(use x509.ExtKeyUsage) ([]*x509.Certificate, error) {
	file, err := s.readPEM(s.ClientCAFile)
	if err != nil {
		return nil, err
	}
	return file.Certificates(use)
}

func (s *Server) readPEM(path string) (*pemfile.File, error) {
	return readFile(s.process, path, func(open string) (*pemfile.File, error) { return pemfile.ReadAs(open, path) })
}

// clientCertificate returns the first of the server's pairs that is valid for a client, and the name of its certificate's file.
func (s *Server) clientCertificate() (*tls.Certificate, string, error) {
	roots := x509.NewCertPool()
	if err := s.addClientCAs(roots, x509.ExtKeyUsageClientAuth); err != nil {
		return nil, "", err
	}
	kubeadm := filepath.Join(filepath.Dir(s.ClientCAFile), kubeadmClient)
	errs := []error{errors.New("none of the server's certificates can be used as one")}
	for i, files := range append([]serverinfo.KeyPair{{CertFile: kubeadm + ".crt", KeyFile: kubeadm + ".key"}}, s.KeyPairs...) {
		pair, err := s.loadClient(files, roots)
		if err == nil {
			return pair, files.CertFile, nil
		}
		if i > 0 || !errors.Is(err, fs.ErrNotExist) { // only kubeadm has the first pair
			errs = append(errs, fmt.Errorf("  %w", err))
		}
	}
	return nil, "", errors.Join(errs...)
}

// loadPair returns a key pair and its chain. An error names the file.
func (s *Server) loadPair(files serverinfo.KeyPair) (*tls.Certificate, []*x509.Certificate, error) {
	cert, err := s.readPEM(files.CertFile)
	if err != nil {
		return nil, nil, err
	}
	key, err := s.readPEM(files.KeyFile)
	if err != nil {
		return nil, nil, err
	}
	pair, err := pemfile.KeyPair(cert, key)
	if err != nil {
		return nil, nil, err
	}
	chain, err := x509.ParseCertificates(slices.Concat(pair.Certificate...))
	if err != nil {
		return nil, nil, fmt.Errorf("%s: %w", files.CertFile, err)
	}
	return &pair, chain, nil
}

func (s *Server) loadClient(files serverinfo.KeyPair, roots *x509.CertPool) (*tls.Certificate, error) {
	pair, chain, err := s.loadPair(files)
	if err != nil {
		return nil, err
	}
	o := x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, c := range chain[1:] {
		o.Intermediates.AddCert(c)
	}
	if _, err := chain[0].Verify(o); err != nil {
		return nil, fmt.Errorf("%s: %s", files.CertFile, pemfile.DescribeDistrust(err))
	}
	return pair, nil
}
