package process

import (
	"context"
	"crypto/x509"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/credential/pemfile"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/server/config"
)

// A certificate is about to expire with less than expiryNotice left, and less than 1/expiryPart of its time. Tools that renew
// certificates do so earlier: cert-manager with a third left.
const expiryNotice, expiryPart = 30 * 24 * time.Hour, 5

func (a *assembly) watchCertificates(o *store.Options) {
	f := &a.opts
	var certificates certificateFiles
	certificates.add(f.ClientTLS, slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs, f.ListenMetricsURLs))
	certificates.add(f.PeerTLS, f.ListenPeerURLs)
	if !a.hosted {
		o.Checks = append(o.Checks, certificates.check)
	}
}

// certificateFiles names the certificates that a server needs.
type certificateFiles struct {
	chains, authorities []string
	usable              []config.TLS // the sides whose files could be read at the start
}

// add adds the files of one side, if one of its URLs uses them.
func (c *certificateFiles) add(files config.TLS, urls config.URLs) {
	if slices.ContainsFunc(urls, secure) {
		c.chains = append(c.chains, files.CertFile, files.ClientCertFile)
		c.authorities = append(c.authorities, files.TrustedCAFile)
		if loadCertificates(files) == nil {
			c.usable = append(c.usable, files)
		}
	}
}

// check is a condition.Check. It reads the files anew, as a handshake does.
func (c certificateFiles) check(context.Context) []condition.Condition {
	return append(c.expiring(), c.unusable()...)
}

func (c certificateFiles) expiring() []condition.Condition {
	var texts []string
	for i, path := range slices.Concat(c.chains, c.authorities) {
		all := readCertificates(path)
		if len(all) == 0 {
			continue
		}
		byEnd := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
		cert := slices.MinFunc(all, byEnd)
		if i >= len(c.chains) {
			cert = slices.MaxFunc(all, byEnd) // after a rotation, the old authority stays in the file
		}
		if text := DescribeExpiry(cert); text != "" {
			texts = append(texts, "the certificate in "+path+" "+text)
		}
	}
	if len(texts) == 0 {
		return nil
	}
	slices.Sort(texts)
	return []condition.Condition{{
		Name: condition.CertificateExpiring, Text: strings.Join(slices.Compact(texts), ", and "),
		Remedy: "Replace the file with a renewed one. The server reads it without a restart",
	}}
}

// unusable finds bad files. Package listen goes on with what it had, so only the next start would show them.
func (c certificateFiles) unusable() []condition.Condition {
	for _, files := range c.usable {
		if err := loadCertificates(files); err != nil {
			return []condition.Condition{{
				Name: condition.CertificateUnusable, Text: "the TLS files can no longer be used, so the next start would fail: " + err.Error(),
				Remedy: "Mend the file. Until then the server uses what it has read before",
			}}
		}
	}
	return nil
}

func loadCertificates(files config.TLS) error {
	for _, path := range []string{files.CertFile, files.KeyFile, files.ClientCertFile, files.ClientKeyFile, files.TrustedCAFile} {
		if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe can be read only once
			return fmt.Errorf("%s is not a regular file", path)
		}
	}
	for _, pair := range [][2]string{{files.CertFile, files.KeyFile}, {files.ClientCertFile, files.ClientKeyFile}} {
		if pair[0] == "" {
			continue
		}
		if _, err := pemfile.LoadKeyPair(pair[0], pair[1]); err != nil {
			return err
		}
	}
	if files.TrustedCAFile == "" {
		return nil
	}
	return pemfile.AddAuthorities(x509.NewCertPool(), files.TrustedCAFile, x509.ExtKeyUsageClientAuth)
}

// readCertificates returns nil if the file cannot be read. The method unusable reports that.
func readCertificates(path string) []*x509.Certificate {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return nil
	}
	file, err := pemfile.Read(path)
	if err != nil {
		return nil
	}
	all, _ := file.Certificates(x509.ExtKeyUsageClientAuth)
	return all
}

// DescribeExpiry returns words such as "expires in 3 days", or "" if the certificate is valid, and has enough time left.
func DescribeExpiry(cert *x509.Certificate) string {
	switch left := time.Until(cert.NotAfter); {
	case time.Until(cert.NotBefore) > time.Minute:
		return "is not valid before " + cert.NotBefore.UTC().Format(time.RFC3339) + " (check this machine's clock first)"
	case left <= 0:
		return "has expired"
	case left < min(expiryNotice, cert.NotAfter.Sub(cert.NotBefore)/expiryPart):
		return "expires in " + units.Roughly(left)
	}
	return ""
}
