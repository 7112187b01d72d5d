package resolve

import (
	"crypto/x509"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
)

// CurrentConditions returns the conditions of the info file, and the faults of the TLS files that the server has not noticed yet.
// A caller that those faults keep out cannot ask the server to check.
func (s *Server) CurrentConditions(now time.Time) []serverinfo.Condition {
	all := slices.Clone(s.Conditions)
	seen := map[string]bool{} // several flags may name one file
	add := func(name condition.Name, text string, plan remedy.Plan) {
		reported := slices.ContainsFunc(s.Conditions, func(c serverinfo.Condition) bool { return c.Name == string(name) })
		if !reported && !seen[text] {
			plan = plan.At(remedy.Site{Name: s.Name})
			all = append(all, serverinfo.Condition{
				Name: string(name), Severity: string(name.Kind().Severity), Since: now, Text: text, Remedy: plan.Line(s.Name), Plan: plan.Encode(),
			})
		}
		seen[text] = true
	}
	if s.lacksPKIDir() {
		const note = "in a few seconds the server notices the loss, and keelson status then also shows the way without a copy"
		add(condition.CertificateUnusable, s.Settings.PKIDir+" is gone", remedy.Do(remedy.PutBack(s.Settings.PKIDir).Noting(note)))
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
