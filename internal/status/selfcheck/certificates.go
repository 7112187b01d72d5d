package selfcheck

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/remedy"
)

// A certificate is about to expire with less than expiryNotice left, and less than 1/expiryPart of its time. Tools that renew
// certificates do so earlier: cert-manager with a third left.
const expiryNotice, expiryPart = 30 * 24 * time.Hour, 5

// certificateFiles names the certificates that a server needs.
type certificateFiles struct {
	chains, authorities []string
	// others are the keys and the revocation lists.
	others []string
	// kept is set if the files are in --pki-dir. setUpDir is then the --dir for commands, if they need one.
	kept     bool
	setUpDir string
	// reload returns why the server does not use the files on the disk, or nil.
	reload func() error
}

// add adds the files of one side, if one of its URLs uses them.
func (c *certificateFiles) add(files config.TLS, urls config.URLs) {
	if slices.ContainsFunc(urls, front.Secure) {
		c.chains = append(c.chains, files.CertFile, files.ClientCertFile)
		c.authorities = append(c.authorities, files.TrustedCAFile)
		c.others = append(c.others, files.KeyFile, files.ClientKeyFile, files.CRLFile)
	}
}

// check is a condition.Check. It reads the files anew, as a handshake does.
func (c certificateFiles) check(context.Context) []condition.Condition {
	return append(c.expiring(), c.unusable()...)
}

// deciding returns, for each file, the certificate with which the file expires.
func (c certificateFiles) deciding() map[*x509.Certificate]string {
	paths := map[*x509.Certificate]string{}
	for i, path := range slices.Concat(c.chains, c.authorities) {
		all := front.ReadCertificates(path)
		if len(all) == 0 {
			continue
		}
		byEnd := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
		if link := slices.IndexFunc(all, trust.IsOwnCA); link > 0 && i < len(c.chains) {
			all = all[:link] // the rest is only for clients that still trust a CA from before a rotation
		}
		cert := slices.MinFunc(all, byEnd)
		if i >= len(c.chains) {
			if c.kept { // the clients get this file, and most follow a CA up to its root
				all = firstToExpire(all)
			}
			cert = slices.MaxFunc(all, byEnd) // after a rotation, the old authority stays in the file
		}
		paths[cert] = path
	}
	return paths
}

// firstToExpire replaces each CA by the certificate that ends its validity. That may be one of its issuers in the same list.
func firstToExpire(all []*x509.Certificate) []*x509.Certificate {
	ends := slices.Clone(all)
	for range all { // each round goes up one level
		for i, ca := range all {
			var last *x509.Certificate // a root may have been renewed
			for j, issuer := range all {
				if bytes.Equal(ca.RawIssuer, issuer.RawSubject) && ca.CheckSignatureFrom(issuer) == nil && (last == nil || ends[j].NotAfter.After(last.NotAfter)) {
					last = ends[j]
				}
			}
			if last != nil && last.NotAfter.Before(ends[i].NotAfter) {
				ends[i] = last
			}
		}
	}
	return ends
}

// proveValid returns a proof that fails while the sockets use an invalid certificate. A file that they have refused is not in use.
func (c certificateFiles) proveValid(sockets func() front.Endpoints) condition.Proof {
	return func(context.Context, condition.Effort) condition.Evidence {
		if c.anyInvalid() && !errors.Is(sockets().CheckTLS(), listen.ErrRenewalRefused) {
			return condition.KeptUnless(c.expiring()...)
		}
		return condition.KeptUnless()
	}
}

func (c certificateFiles) anyInvalid() bool {
	for cert, path := range c.deciding() {
		early := time.Until(cert.NotBefore) > 0 && slices.Contains(c.chains, path) // a file of CAs may have the next one in advance
		if early || time.Until(cert.NotAfter) <= 0 {
			return true
		}
	}
	return false
}

func (c certificateFiles) expiring() []condition.Condition {
	var texts []string
	due := map[*x509.Certificate]string{}
	for cert, path := range c.deciding() {
		if text := DescribeExpiry(cert); text != "" {
			texts = append(texts, "the certificate in "+path+" "+text)
			due[cert] = path
		}
	}
	if len(texts) == 0 {
		return nil
	}
	slices.Sort(texts)
	return []condition.Condition{{
		Name: condition.CertificateExpiring, Text: strings.Join(slices.Compact(texts), ", and "),
		Plan: c.renewal(due),
	}}
}

// renewal knows that the server renews the files in --pki-dir by itself, except for a CA.
func (c certificateFiles) renewal(due map[*x509.Certificate]string) remedy.Plan {
	if !c.kept {
		return health.Renewal(time.Now(), due)
	}
	for cert := range due {
		if cert.IsCA && time.Since(cert.NotBefore) > 0 {
			rotate := remedy.Run("begin a rotation of the CA", remedy.Keelson(c.setUpDir, "cert", "rotate-ca")...)
			return remedy.Do(rotate.Noting("that command says how to finish it"))
		}
	}
	return nil
}

// unusable finds bad files. Package listen goes on with what it had, so only the next start would show them.
func (c certificateFiles) unusable() []condition.Condition {
	err := c.reload()
	if err == nil || outOfFiles(err) { // url_unusable reports the latter
		return nil
	}
	text := err.Error()
	if !errors.Is(err, listen.ErrRenewalRefused) {
		text = "the TLS files can no longer be used, so the next start would fail: " + text
	}
	plan := health.RepairTLS(err, slices.Concat(c.chains, c.authorities, c.others)...)
	return []condition.Condition{{Name: condition.CertificateUnusable, Text: text, Plan: plan}}
}

// DescribeExpiry returns words such as "expires in 3 days", or "" if the certificate is valid, and has enough time left.
func DescribeExpiry(cert *x509.Certificate) string {
	switch left := time.Until(cert.NotAfter); {
	case time.Until(cert.NotBefore) > time.Minute:
		return "is not valid before " + cert.NotBefore.UTC().Format(time.RFC3339) + " (check this machine's clock first)"
	case left <= 0:
		return "has expired"
	case left < min(expiryNotice, cert.NotAfter.Sub(cert.NotBefore)/expiryPart):
		return "expires in " + human.Roughly(left)
	}
	return ""
}
