package host

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/host/catalog"
)

// trustFiles is the content of --trusted-ca-file, --admin-ca-file, --client-crl-file and --cert-file. It is immutable.
type trustFiles struct {
	catalog.Trust
	revoked pemfile.Revoked
	files   [4]*pemfile.File // nil for a flag that is not given
}

// trustPaths names those four files.
type trustPaths struct{ clientCA, adminCA, crl, cert string }

func readTrust(paths trustPaths) (*trustFiles, error) { return new(trustFiles).reread(paths) }

// trustFileError is the error of one file.
type trustFileError struct {
	path string
	error
}

func (e *trustFileError) Unwrap() error { return e.error }

// reread returns t itself if no file has changed.
func (t *trustFiles) reread(paths trustPaths) (*trustFiles, error) {
	next := new(trustFiles)
	changed := false
	sources := []struct {
		flag, path string
		parse      func(*pemfile.File) error
	}{
		{"--trusted-ca-file", paths.clientCA, func(f *pemfile.File) (err error) {
			next.Host, err = f.Certificates(x509.ExtKeyUsageClientAuth)
			return err
		}},
		{"--admin-ca-file", paths.adminCA, func(f *pemfile.File) (err error) {
			next.Admin, err = f.Certificates(x509.ExtKeyUsageClientAuth)
			return err
		}},
		{"--client-crl-file", paths.crl, func(f *pemfile.File) (err error) { next.revoked, err = f.Revoked(); return err }},
		{"--cert-file", paths.cert, func(f *pemfile.File) error {
			chain, err := f.Certificates(x509.ExtKeyUsageServerAuth)
			if err == nil {
				next.Server = chain[0]
			}
			return err
		}},
	}
	for i, s := range sources {
		if s.path == "" {
			continue
		}
		f, err := pemfile.Read(s.path)
		if err != nil {
			return nil, &trustFileError{s.path, fmt.Errorf("%s: %w", s.flag, err)}
		}
		next.files[i] = f
		changed = changed || !f.Same(t.files[i])
	}
	if !changed {
		return t, nil
	}
	for i, s := range sources {
		if s.path == "" {
			continue
		}
		if err := s.parse(next.files[i]); err != nil {
			return nil, &trustFileError{s.path, fmt.Errorf("%s: %w", s.flag, err)}
		}
	}
	return next, next.checkApart()
}

// signs reports whether one of the chains has an authority of --trusted-ca-file. A store's --client-ca may name such an authority too.
func (t *trustFiles) signs(chains [][]*x509.Certificate) bool {
	return slices.ContainsFunc(slices.Concat(chains...), func(c *x509.Certificate) bool {
		return slices.ContainsFunc(t.Host, func(h *x509.Certificate) bool {
			return bytes.Equal(c.RawSubjectPublicKeyInfo, h.RawSubjectPublicKeyInfo)
		})
	})
}

var errSharedAuthority = errors.New("--admin-ca-file and --trusted-ca-file have a CA in common, or one has signed the other: " +
	"the administrators need a CA of their own")

func (t *trustFiles) checkApart() error {
	for _, a := range t.Admin {
		for _, h := range t.Host {
			if string(a.RawSubjectPublicKeyInfo) == string(h.RawSubjectPublicKeyInfo) || a.CheckSignatureFrom(h) == nil || h.CheckSignatureFrom(a) == nil {
				return errSharedAuthority
			}
		}
	}
	return nil
}
