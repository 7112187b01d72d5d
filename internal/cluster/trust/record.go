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
