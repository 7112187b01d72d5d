package testcert

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// Write writes the certificate to path.crt and its key to path.key.
func (c *Cert) Write(path string) error {
	return errors.Join(replace(path+".key", c.KeyPEM()), replace(path+".crt", c.PEM()))
}

// replace replaces a file by renaming, as certificate rotation does.
func replace(path, text string) error {
	if err := os.WriteFile(path+".new", []byte(text), 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// Dir is a directory with an authority's files, ca.crt and ca.key, and those that it issues. An error ends the test.
type Dir struct {
	CA   *Cert
	tb   testing.TB
	path string
}

// NewDir writes a new authority into the directory at path. All such authorities have the same name. So a TLS client presents its
// certificate also to a server that trusts another of them.
func NewDir(tb testing.TB, path string) *Dir {
	tb.Helper()
	d := &Dir{CA: Root("ca"), tb: tb, path: path}
	d.Save("ca", d.CA)
	return d
}

// File returns the path of a file in the directory.
func (d *Dir) File(name string) string { return filepath.Join(d.path, name) }

// Save writes a certificate to name.crt and its key to name.key.
func (d *Dir) Save(name string, c *Cert) {
	d.tb.Helper()
	if err := c.Write(d.File(name)); err != nil {
		d.tb.Fatal(err)
	}
}

// Issue saves and returns a certificate with this common name. It is valid for a client, and for a server at the hosts.
func (d *Dir) Issue(name string, hosts ...string) *Cert {
	d.tb.Helper()
	c := d.CA.Client(name, BothUses, Hosts(hosts...))
	d.Save(name, c)
	return c
}

// Revoke writes a revocation list with these certificates to the file "crl".
func (d *Dir) Revoke(certs ...*Cert) {
	d.tb.Helper()
	if err := replace(d.File("crl"), d.CA.RevocationList(List(certs...)...)); err != nil {
		d.tb.Fatal(err)
	}
}
