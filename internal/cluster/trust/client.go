package trust

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/units"
)

// maxClients limits the certificates of the trusted CAs, because each change writes the whole record.
const maxClients = 2000

// Client is a certificate that was issued to a client.
type Client struct {
	// Name is empty if only the backup has shown the certificate.
	Name string `json:"name"`
	// CA is the issuer's fingerprint.
	CA string `json:"ca"`
	// Issued is zero if only a connection has shown the certificate.
	Issued  time.Time `json:"issued,omitzero"`
	Expires time.Time `json:"expires"`
	Revoked bool      `json:"revoked,omitempty"`
}

func (c Client) merge(other Client) Client {
	revoked := c.Revoked || other.Revoked
	c.Revoked, other.Revoked = revoked, revoked
	if c == other {
		return c
	}
	return greater(c, other)
}

// Serial returns a certificate's serial number as the record has it.
func Serial(cert *x509.Certificate) string { return cert.SerialNumber.Text(16) }

// maxClientName is the limit of a common name in X.509.
const maxClientName = 64

// CheckClientName returns an error unless a certificate can have the name.
func CheckClientName(name string) error {
	runes := []rune(name)
	unfit := func(r rune) bool { return !unicode.IsPrint(r) || unicode.IsSpace(r) }
	if len(runes) == 0 || len(runes) > maxClientName || !utf8.ValidString(name) || slices.ContainsFunc(runes, unfit) {
		return fmt.Errorf("%.80q cannot be the name of a client: use 1 to %d visible characters", name, maxClientName)
	}
	return nil
}

// Issue signs a client's certificate with the newest CA, and records it.
func (r *Record) Issue(ca *Signer, l Leaf, now time.Time) (*x509.Certificate, error) {
	if r.Stranded() {
		return nil, errors.New("this machine has only a retired CA, so the servers would refuse the certificate: see keelson status")
	}
	if err := cmp.Or(checkExpiry(ca.Cert, now), ca.CheckIssuing()); err != nil {
		return nil, fmt.Errorf("%w. Replace the CA with keelson cert rotate-ca", err)
	}
	issued := 0
	for _, c := range r.Clients {
		if c.CA == ca.ID() {
			issued++
		}
	}
	if issued >= maxClients {
		return nil, fmt.Errorf("the CA has issued %d certificates, which is the limit: run keelson cert rotate-ca", issued)
	}
	if l.Expires.After(ca.Cert.NotAfter) {
		l.Expires = ca.Cert.NotAfter
	}
	cert, err := ca.Sign(l)
	if err == nil {
		r.Clients[Serial(cert)] = Client{Name: l.Name, CA: ca.ID(), Issued: stamp(now), Expires: cert.NotAfter}
	}
	return cert, err
}

// Revoke revokes a certificate, which need not be in the record.
func (r *Record) Revoke(serial string, c Client) {
	c.Revoked = true
	r.Clients[serial] = c
}

// These errors say why a server refuses a certificate that has a valid signature.
var (
	ErrRevoked = errors.New("the certificate was revoked with keelson cert revoke")
	ErrRetired = errors.New("the certificate's CA was retired with keelson cert rotate-ca")
	ErrEvicted = errors.New("the certificate belongs to no machine of this cluster")
)

// AdmitClient takes the verified chains of a client. It returns the fingerprint of the newest trusted CA among them.
func (r *Record) AdmitClient(chains [][]*x509.Certificate) (ca string, _ error) {
	for _, id := range r.TrustedCAs() {
		for _, chain := range chains {
			switch {
			case Fingerprint(chain[len(chain)-1].Raw) != id:
			case r.Clients[Serial(chain[0])].Revoked:
				return "", ErrRevoked
			case r.Machines[KeyID(chain[0])].State >= Evicted:
				return "", ErrEvicted
			default:
				return id, nil
			}
		}
	}
	if r.Stranded() && len(chains) > 0 { // the commands with --local must still work
		if m, known := r.Machines[KeyID(chains[0][0])]; known && m.State == Active {
			return r.NewestCA(), nil
		}
	}
	return "", ErrRetired
}

// Succeeded reports whether the newest CA has issued a certificate that takes the place of c.
func (r *Record) Succeeded(c Client) bool {
	newest := r.NewestCA()
	for _, other := range r.Clients {
		if other.Name == c.Name && other.CA == newest && !other.Revoked && (c.CA != newest || other.Expires.After(c.Expires)) {
			return true
		}
	}
	return false
}

// A certificate is about to expire with less than expiryNotice left, and less than 1/expiryPart of its time. The warning ends
// expiryNotice after the expiry.
const expiryNotice, expiryPart = 30 * 24 * time.Hour, 5

// Ending returns words such as "expires in 3 days", or "" if the certificate needs no warning.
func (c Client) Ending(now time.Time) string {
	switch left := c.Expires.Sub(now); {
	case c.Revoked, left < -expiryNotice:
	case left <= 0:
		return "has expired"
	case left < min(expiryNotice, c.Expires.Sub(c.Issued)/expiryPart):
		return "expires in " + units.Roughly(left)
	}
	return ""
}
