package resolve

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/serverinfo"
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

// CurrentConditions returns the conditions of the info file, and the faults of the TLS files that the server has not noticed yet.
// A caller that those faults keep out cannot ask the server to check.
func (s *Server) CurrentConditions(now time.Time) []condition.Condition {
	all := slices.Clone(s.Conditions)
	seen := map[string]bool{} // several flags may name one file
	add := func(name condition.Name, text string, plan remedy.Plan) {
		reported := slices.ContainsFunc(s.Conditions, func(c condition.Condition) bool { return c.Name == name })
		if !reported && !seen[text] {
			all = append(all, condition.Condition{Name: name, Since: now, Text: text, Plan: plan.At(remedy.Site{Name: s.Name})})
		}
		seen[text] = true
	}
	if s.lacksPKIDir() {
		add(condition.CertificateUnusable, s.Settings.PKIDir+" is gone", remedy.Do(remedy.PutBack(s.Settings.PKIDir).Noting("Without a copy, see docs/every-day/certificates.md#problems-with-the-keys")))
		return all
	}
	// One valid certificate is enough: after a rotation the old CA stays in the file.
	judge := func(paths []string, certs []*x509.Certificate, err error) {
		path := paths[0]
		switch {
		case errors.Is(err, errNotPlain): // a pipe can be read only once
		case err != nil:
			add(condition.CertificateUnusable, err.Error(), health.RepairTLS(err, paths...))
		case !slices.ContainsFunc(certs, func(c *x509.Certificate) bool { return whyInvalid(c, now) == "" }):
			add(condition.CertificateExpiring, "the certificate in "+path+" "+whyInvalid(certs[0], now),
				health.Renewal(now, map[*x509.Certificate]string{certs[0]: path}))
		}
	}
	for _, files := range s.KeyPairs {
		_, chain, err := s.loadPair(files)
		judge([]string{files.CertFile, files.KeyFile}, chain[:min(1, len(chain))], err)
	}
	if s.ClientCAFile != "" {
		certs, err := s.clientCAs(x509.ExtKeyUsageClientAuth)
		judge([]string{s.ClientCAFile}, certs, err)
	}
	return all
}

func (s *Server) lacksPKIDir() bool {
	if s.Settings.PKIDir == "" {
		return false
	}
	_, err := s.readPEM(s.Settings.PKIDir)
	return errors.Is(err, fs.ErrNotExist)
}

// whyInvalid returns "" if the certificate is valid at that time.
func whyInvalid(c *x509.Certificate, now time.Time) string {
	switch {
	case now.After(c.NotAfter):
		return "has expired"
	case now.Before(c.NotBefore):
		return "is not valid before " + c.NotBefore.UTC().Format(time.RFC3339) + " (check this machine's clock first)"
	}
	return ""
}
