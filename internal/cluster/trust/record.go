// Package trust has the record of a cluster's machines, CAs and client certificates, and the rules by which it changes. It also has the
// token of an invitation. DESIGN.md has the rules.
//
// The package must not know a clock, a disk or the network. A Record that several goroutines share is never changed: change a Clone.
package trust

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
)

// version is that of the record's format.
const version = 1

// Record is what the machines of a cluster know about whom to trust.
type Record struct {
	Version int `json:"version"`
	// Machines has the KeyID as its key, CAs the Fingerprint, and Clients the Serial.
	Machines map[string]Machine   `json:"machines"`
	CAs      map[string]Authority `json:"cas"`
	Clients  map[string]Client    `json:"clients,omitempty"`
	// Invitations has the hash of the secret as its key. Only the log's copy has any, so a restore voids them.
	Invitations map[string]Invitation `json:"invitations,omitempty"`
}

// ErrForeign means that two records have no CA in common.
var ErrForeign = errors.New("the records belong to different clusters")

// Decode parses a record. It returns nil for an empty text.
func Decode(text string) (*Record, error) {
	if text == "" {
		return nil, nil
	}
	r := new(Record)
	err := json.Unmarshal([]byte(text), r)
	switch {
	case r.Version > version:
		return nil, fmt.Errorf("the record of certificates has version %d, and this release knows only %d: upgrade Keelson", r.Version, version)
	case err == nil:
		err = r.check()
	}
	if err != nil {
		return nil, fmt.Errorf("the record of certificates is damaged: %w", err)
	}
	return r.Clone(), nil
}

func (r *Record) check() error {
	if r.Version != version || len(r.Machines) == 0 || len(r.CAs) == 0 {
		return errors.New("it lacks its version, its machines or its CA")
	}
	for id, m := range r.Machines {
		if err := m.check(id); err != nil {
			return err
		}
	}
	for id, ca := range r.CAs {
		if _, err := x509.ParseCertificate(ca.Cert); err != nil || Fingerprint(ca.Cert) != id {
			return fmt.Errorf("the CA %.16q has a wrong certificate", id)
		}
	}
	return nil
}

// Encode returns the same text for equal records.
func (r *Record) Encode() string {
	text, err := json.Marshal(r)
	if err != nil {
		panic(err) // Issue and Invite keep the times in the range of JSON
	}
	return string(text)
}

// Clone returns a copy that may be changed. None of its maps is nil.
func (r *Record) Clone() *Record {
	c := &Record{Version: r.Version, Machines: cloned(r.Machines), CAs: cloned(r.CAs), Clients: cloned(r.Clients), Invitations: cloned(r.Invitations)}
	for id, ca := range c.CAs {
		ca.Sealed = cloned(ca.Sealed)
		c.CAs[id] = ca
	}
	return c
}

func cloned[V any](m map[string]V) map[string]V {
	c := make(map[string]V, len(m))
	maps.Copy(c, m)
	return c
}

// Merge returns a new record with all that r and other have. An eviction, a revocation or a retirement is never undone, so an old copy does
// no harm, and the order of merges does not matter. The result has only the invitations of r. other may be nil.
func (r *Record) Merge(other *Record) (*Record, error) {
	merged := r.Clone()
	if other == nil {
		return merged, nil
	}
	if !slices.ContainsFunc(slices.Collect(maps.Keys(other.CAs)), func(id string) bool { return r.CAs[id].Cert != nil }) {
		return nil, ErrForeign
	}
	other = other.Clone()
	mergeInto(merged.Machines, other.Machines, Machine.merge)
	mergeInto(merged.CAs, other.CAs, Authority.merge)
	mergeInto(merged.Clients, other.Clients, Client.merge)
	merged.settle()
	return merged, nil
}

func mergeInto[V any](into, from map[string]V, merge func(a, b V) V) {
	for id, v := range from {
		if own, both := into[id]; both {
			v = merge(own, v)
		}
		into[id] = v
	}
}

// greater chooses between two entries in the same way on every machine.
func greater[V any](a, b V) V {
	textOfA, _ := json.Marshal(a)
	textOfB, _ := json.Marshal(b)
	if bytes.Compare(textOfA, textOfB) < 0 {
		return b
	}
	return a
}

// settle draws the conclusions from a change, and drops what has no further use.
func (r *Record) settle() {
	named := map[string]bool{}
	newestFirst := func(a, b string) int {
		return cmp.Or(cmp.Compare(r.Machines[b].Number, r.Machines[a].Number), cmp.Compare(b, a))
	}
	for _, id := range slices.SortedFunc(maps.Keys(r.Machines), newestFirst) {
		m := r.Machines[id]
		if named[nameKey(m.Name)] {
			m.State = Evicted
			r.Machines[id] = m
		}
		named[nameKey(m.Name)] = true
	}
	newest := r.NewestCA()
	for id, ca := range r.CAs {
		maps.DeleteFunc(ca.Sealed, func(machine string, _ []byte) bool { return id != newest || r.Machines[machine].State != Active })
	}
	maps.DeleteFunc(r.Clients, func(_ string, c Client) bool { return r.CAs[c.CA].Retired })
}

// fingerprintBytes is the length of a fingerprint. 128 bits suffice, because an attacker would need a second preimage.
const fingerprintBytes = 16

// Fingerprint identifies a certificate, or any other bytes.
func Fingerprint(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:fingerprintBytes])
}

// KeyID identifies the key of a certificate. All certificates of a machine have the same.
func KeyID(cert *x509.Certificate) string { return Fingerprint(cert.RawSubjectPublicKeyInfo) }

// stamp returns a time as the record keeps it.
func stamp(t time.Time) time.Time {
	if t.After(never) {
		return never
	}
	return t.UTC().Truncate(time.Second)
}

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
		return "expires in " + human.Roughly(left)
	}
	return ""
}
