package local

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/keelson-io/keelson/internal/credential/passwordfile"
	"github.com/keelson-io/keelson/internal/credential/pemfile"
	"github.com/keelson-io/keelson/internal/service/nameplate"
)

// kubeadmClient is the name of the pair that kubeadm puts beside etcd's authority.
const kubeadmClient = "healthcheck-client"

// AddAuthorities adds those of the server's clients to a pool. They have usually signed the other members' certificates too.
func (s *Server) AddAuthorities(pool *x509.CertPool, use x509.ExtKeyUsage) error {
	file, err := readFile(s.process, s.ClientCAFile, pemfile.Read)
	if err != nil {
		return err
	}
	return file.AddAuthorities(pool, use)
}

// ClientCertificate returns the first of the server's pairs that is valid for a client, and the name of its certificate's file.
func (s *Server) ClientCertificate() (*tls.Certificate, string, error) {
	roots := x509.NewCertPool()
	if err := s.AddAuthorities(roots, x509.ExtKeyUsageClientAuth); err != nil {
		return nil, "", err
	}
	kubeadm := filepath.Join(filepath.Dir(s.ClientCAFile), kubeadmClient)
	errs := []error{errors.New("none of its own is valid for a client")}
	for _, files := range append([]nameplate.KeyPair{{CertFile: kubeadm + ".crt", KeyFile: kubeadm + ".key"}}, s.KeyPairs...) {
		pair, err := s.loadClient(files, roots)
		if err == nil {
			return pair, files.CertFile, nil
		}
		if !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, fmt.Errorf("  %s: %w", files.CertFile, err))
		}
	}
	return nil, "", errors.Join(errs...)
}

func (s *Server) loadClient(files nameplate.KeyPair, roots *x509.CertPool) (*tls.Certificate, error) {
	cert, err := readFile(s.process, files.CertFile, pemfile.Read)
	if err != nil {
		return nil, err
	}
	key, err := readFile(s.process, files.KeyFile, pemfile.Read)
	if err != nil {
		return nil, err
	}
	pair, err := pemfile.KeyPair(cert, key)
	if err != nil {
		return nil, err
	}
	chain, err := x509.ParseCertificates(slices.Concat(pair.Certificate...))
	if err != nil {
		return nil, err
	}
	o := x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, c := range chain[1:] {
		o.Intermediates.AddCert(c)
	}
	_, err = chain[0].Verify(o)
	return &pair, err
}

// RootPassword reads the server's --initial-root-password-file.
func (s *Server) RootPassword() (string, error) {
	return readFile(s.process, s.RootPasswordFile, passwordfile.Read)
}

// readFile opens a file under rule 3, and calls read with a name for the open file.
func readFile[T any](p *process, path string, read func(string) (T, error)) (none T, _ error) {
	f, err := p.open(path, os.O_RDONLY|syscall.O_NONBLOCK)
	if err != nil {
		return none, err
	}
	defer f.Close()
	if _, err := statPlain(f); err != nil {
		return none, err
	}
	return read(nameOfOpen(f))
}
