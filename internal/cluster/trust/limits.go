package trust

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
)

// This file finds out what an operator's CA may sign. It signs trial certificates, and verifies them as a client would.

// try verifies a trial certificate along a path, whose last certificate is the trusted one. The host may be "". It ignores the dates.
func (s *Signer) try(path []*x509.Certificate, usage x509.ExtKeyUsage, host string) error {
	key, err := NewKey()
	if err != nil {
		return err
	}
	leaf := Leaf{Name: "keelson-trial", Expires: never}
	if host != "" {
		leaf.Hosts = []string{host}
	}
	template := leaf.template()
	template.ExtKeyUsage = []x509.ExtKeyUsage{usage}
	der, err := x509.CreateCertificate(rand.Reader, template, s.Cert, key.Public(), s.Key)
	if err != nil {
		return err
	}
	trial, err := x509.ParseCertificate(der)
	if err != nil {
		return err
	}
	o := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), KeyUsages: template.ExtKeyUsage, CurrentTime: always}
	o.Roots.AddCert(path[len(path)-1])
	for _, c := range path {
		if o.Intermediates.AddCert(c); c.NotBefore.After(o.CurrentTime) {
			o.CurrentTime = c.NotBefore
		}
	}
	_, err = trial.Verify(o)
	return err
}

func hasReason(err error, reason x509.InvalidReason) bool {
	invalid, ok := errors.AsType[x509.CertificateInvalidError](err)
	return ok && invalid.Reason == reason
}

// CheckServing returns an error unless clients would accept a server's certificate from this CA.
func (s *Signer) CheckServing() error {
	return s.explain(s.try(parseAll(s.Issuers()), x509.ExtKeyUsageServerAuth, ""), "servers", "serverAuth")
}

// CheckIssuing returns an error unless the servers would accept a client's certificate from this CA. They trust the CA itself, not its root.
func (s *Signer) CheckIssuing() error {
	return s.explain(s.try([]*x509.Certificate{s.Cert}, x509.ExtKeyUsageClientAuth, ""), "clients", "clientAuth")
}

func (s *Signer) explain(err error, holders, usage string) error {
	switch {
	case err == nil:
		return nil
	case hasReason(err, x509.IncompatibleUsage):
		err = errors.New("the extended key usage in its chain lacks " + usage)
	}
	return fmt.Errorf("the CA %s cannot sign valid certificates for %s: %w", DescribeCA(s.Cert), holders, err)
}

// Check returns an error unless the CA can now sign for both servers and clients.
func (s *Signer) Check(now time.Time) error {
	for _, c := range parseAll(s.Issuers()) {
		if err := checkExpiry(c, now); err != nil {
			return err
		}
		if c.NotBefore.Sub(now) > clockSlack && !walltime.Unset(now.UnixMilli()) {
			return fmt.Errorf("the CA %s is not valid before %s, by this machine's clock", DescribeCA(c), c.NotBefore.Format(time.RFC3339))
		}
	}
	if err := s.CheckServing(); err != nil {
		return err
	}
	return s.CheckIssuing()
}

func checkExpiry(ca *x509.Certificate, now time.Time) error {
	if now.After(ca.NotAfter) {
		return fmt.Errorf("the CA %s expired on %s", DescribeCA(ca), ca.NotAfter.Format(time.DateOnly))
	}
	return nil
}

// CheckRotation returns an error if the clients of this CA would refuse the servers of its successor.
func (s *Signer) CheckRotation() error {
	next, err := s.successor()
	if err != nil {
		return err
	}
	path := parseAll(append(next.Chain[:1:1], s.Issuers()...))
	err = next.try(path, x509.ExtKeyUsageServerAuth, "")
	if err == nil || s.CheckServing() != nil { // a rotation is the remedy for a CA that no client accepts
		return nil
	}
	for below, c := range path { // Go reports this as an unknown authority
		if c.BasicConstraintsValid && c.MaxPathLen >= 0 && below > c.MaxPathLen {
			err = errors.New("the path length (pathlen) of " + DescribeCA(c) + " allows no further CA")
		}
	}
	return fmt.Errorf("the CA %s cannot sign its successor, so a rotation would lock out every client: %w. To change the CA, set the cluster up again "+
		"with keelson init --from BACKUP, and give each client a new certificate", DescribeCA(s.Cert), err)
}

// Doubts returns sentences about clients with OpenSSL, which is stricter than Go.
func (s *Signer) Doubts() (doubts []string) {
	const clients = "clients with OpenSSL, such as Python and Node, will refuse the servers"
	issuers := parseAll(s.Issuers())
	if top := issuers[len(issuers)-1]; !selfSigned(top) {
		doubts = append(doubts, fmt.Sprintf("the file lacks the certificate of %.80q, which has signed %s. Add the certificates up to the root, or some %s",
			top.Issuer.CommonName, DescribeCA(top), clients))
	}
	for _, c := range issuers {
		if len(c.ExtKeyUsage) > 0 && !slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth) {
			doubts = append(doubts, "the extended key usage of "+DescribeCA(c)+" does not name serverAuth, so "+clients)
		}
		if limitsSubjects(c) {
			doubts = append(doubts, "the CA "+DescribeCA(c)+" permits only certain subjects (dirName), so "+clients)
		}
	}
	return doubts
}

// nameConstraints returns that extension's value, or nil.
func nameConstraints(ca *x509.Certificate) []byte {
	for _, e := range ca.Extensions {
		if e.Id.Equal(asn1.ObjectIdentifier{2, 5, 29, 30}) {
			return e.Value
		}
	}
	return nil
}

// limitsSubjects reports whether a CA permits only certain directory names. Go ignores that unless the extension is critical.
func limitsSubjects(ca *x509.Certificate) bool {
	const directoryName = 4 // the tag in RFC 5280
	type subtree struct{ Base asn1.RawValue }
	var constraints struct {
		Permitted []subtree `asn1:"optional,tag:0"`
	}
	_, err := asn1.Unmarshal(nameConstraints(ca), &constraints)
	return err == nil && slices.ContainsFunc(constraints.Permitted, func(s subtree) bool { return s.Base.Tag == directoryName })
}

// forbids reports whether the name constraints of this CA, of one above it or of an earlier one rule a host out.
func (s *Signer) forbids(host string) bool {
	path := s.longestPath()
	return slices.ContainsFunc(path, func(c *x509.Certificate) bool { return nameConstraints(c) != nil }) &&
		hasReason(s.try(path, x509.ExtKeyUsageServerAuth, host), x509.CANotAuthorizedForThisName)
}

// loopbackHosts are in each server's certificate, unless a CA forbids them.
var loopbackHosts = []string{"127.0.0.1", "::1", "localhost"}

// ServerNames are the names in a server's certificate.
type ServerNames struct {
	// Name and Hosts are those of the Leaf. Hosts is never empty.
	Name  string
	Hosts []string
	// Omitted has the loopback names that were left out, and Forbidden the advertised hosts that no client will accept.
	Omitted, Forbidden []string
}

// ServerNames chooses the names for a machine that advertises these hosts. ca must be the newest CA. One forbidden name voids a whole
// certificate, so it leaves out each name that a CA in the chain forbids.
func (r *Record) ServerNames(ca *Signer, name string, advertised []string) ServerNames {
	n := ServerNames{Name: name}
	binding := !IsOwnCA(ca.Cert) || slices.ContainsFunc(r.TrustedCAs(), func(id string) bool { return !IsOwnCA(r.CAs[id].certificate()) })
	for _, host := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(loopbackHosts, advertised)))) {
		switch needed := slices.Contains(advertised, host); {
		case needed && !binding, !ca.forbids(host):
			n.Hosts = append(n.Hosts, host)
		case needed:
			n.Forbidden = append(n.Forbidden, host)
		default:
			n.Omitted = append(n.Omitted, host)
		}
	}
	if len(n.Hosts) == 0 { // a certificate without a host would be a client's
		n.Hosts = n.Forbidden
	}
	if !slices.ContainsFunc(n.Hosts, func(host string) bool { return net.ParseIP(host) == nil }) {
		n.Name = strings.ReplaceAll(name, ".", "-") // OpenSSL would hold a name with a dot to the constraints
	}
	return n
}

// Check returns an error if an advertised host is forbidden.
func (n ServerNames) Check() error {
	if len(n.Forbidden) == 0 {
		return nil
	}
	return fmt.Errorf("the name constraints of the CA forbid the address %s, so clients would refuse the server there", strings.Join(n.Forbidden, ", "))
}

// ClientHost returns the host at which clients reach the machine.
func (a Address) ClientHost() string {
	u, err := url.Parse(a.ClientURL)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

// CheckAddress returns an error unless the newest CA may sign for a new machine's address.
func (r *Record) CheckAddress(ca *Signer, at Address) error {
	if err := r.ServerNames(ca, "", []string{at.ClientHost()}).Check(); err != nil {
		return fmt.Errorf("%w. Give a name or an IP address that the CA permits as --address", err)
	}
	return nil
}
