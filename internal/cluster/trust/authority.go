package trust

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"filippo.io/age"
)

// maxChain is how many rotations a client's ca.crt may lag behind.
const maxChain = 4

// Authority is a CA of the clients and of the servers' client ports.
type Authority struct {
	// Cert is in DER. Chain leads from it to the earlier CAs, and to their root.
	Cert  []byte   `json:"cert"`
	Chain [][]byte `json:"chain,omitempty"`
	// Generation is higher for a later CA.
	Generation int  `json:"generation"`
	Retired    bool `json:"retired,omitempty"`
	// Sealed has the CA's key for each active machine, by KeyID. Only the newest CA has any.
	Sealed map[string][]byte `json:"sealed,omitempty"`
}

func (a Authority) merge(other Authority) Authority {
	mergeInto(a.Sealed, other.Sealed, greater)
	a.Chain = greater(a.Chain, other.Chain)
	a.Generation = max(a.Generation, other.Generation)
	a.Retired = a.Retired || other.Retired
	return a
}

func (a Authority) certificate() *x509.Certificate {
	cert, err := x509.ParseCertificate(a.Cert)
	if err != nil {
		panic(err) // Decode and SignerOf have parsed it
	}
	return cert
}

// New returns the record of a cluster's first machine.
func New(first Machine, ca *Signer) (*Record, error) {
	r := (&Record{Version: version}).Clone()
	r.addCA(ca)
	if err := r.Add(first); err != nil {
		return nil, err
	}
	return r, r.Share(ca)
}

// addCA enters a CA as the newest one.
func (r *Record) addCA(ca *Signer) {
	generation := 1
	if len(r.CAs) > 0 {
		generation = r.CAs[r.NewestCA()].Generation + 1
	}
	r.CAs[ca.ID()] = Authority{Cert: ca.Cert.Raw, Chain: ca.Chain, Generation: generation, Sealed: map[string][]byte{}}
}

// TrustedCAs returns the fingerprints of the CAs that are not retired, the newest first.
func (r *Record) TrustedCAs() []string {
	return slices.DeleteFunc(r.newestFirst(), func(id string) bool { return r.CAs[id].Retired })
}

// Stranded reports whether a backup has retired all CAs of the record.
func (r *Record) Stranded() bool { return len(r.TrustedCAs()) == 0 }

// NewestCA returns the fingerprint of the CA that signs.
func (r *Record) NewestCA() string { return r.newestFirst()[0] }

func (r *Record) newestFirst() []string {
	return slices.SortedFunc(maps.Keys(r.CAs), func(a, b string) int {
		return cmp.Or(cmp.Compare(r.CAs[b].Generation, r.CAs[a].Generation), cmp.Compare(b, a))
	})
}

// Rotating reports whether a rotation awaits its second step.
func (r *Record) Rotating() bool { return len(r.TrustedCAs()) > 1 }

// Share seals the newest CA's key for each active machine that lacks it. A machine that is leaving may be stolen, and gets no key. Share
// does nothing if ca is an older one.
func (r *Record) Share(ca *Signer) error {
	if ca.ID() != r.NewestCA() {
		return nil
	}
	sealed := r.CAs[ca.ID()].Sealed
	for id, m := range r.Machines {
		if m.State != Active || sealed[id] != nil {
			continue
		}
		box, err := seal(ca.Key, m.Recipient)
		if err != nil {
			return fmt.Errorf("seal the CA's key for %s: %w", m.Name, err)
		}
		sealed[id] = box
	}
	return nil
}

func seal(key crypto.Signer, recipient string) ([]byte, error) {
	//lint:ignore SA1019 version 1 of the record of trust has X25519 keys
	to, err := age.ParseX25519Recipient(recipient)
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	var box bytes.Buffer
	w, err := age.Encrypt(&box, to)
	if err != nil {
		return nil, err
	}
	_, err = w.Write(der)
	err = errors.Join(err, w.Close())
	return box.Bytes(), err
}

// ErrNoKey means that the newest CA's key has not been sealed for a machine.
var ErrNoKey = errors.New("this machine has not received the key of the newest CA")

// Unseal returns the newest CA with its key.
func (r *Record) Unseal(machine string, identity age.Identity) (*Signer, error) {
	ca := r.CAs[r.NewestCA()]
	if ca.Sealed[machine] == nil {
		return nil, ErrNoKey
	}
	plain, err := age.Decrypt(bytes.NewReader(ca.Sealed[machine]), identity)
	if err != nil {
		return nil, fmt.Errorf("unseal the CA's key: %w", err)
	}
	der, err := io.ReadAll(plain)
	if err != nil {
		return nil, fmt.Errorf("unseal the CA's key: %w", err)
	}
	key, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return nil, fmt.Errorf("unseal the CA's key: %w", err)
	}
	certs := append([][]byte{ca.Cert}, ca.Chain...)
	for _, id := range r.newestFirst() { // a chain from version 0.5 lacks the operator's CA
		if earlier := r.CAs[id]; !IsOwnCA(earlier.certificate()) {
			certs = append(certs, earlier.Cert)
		}
	}
	return SignerOf(certs, key)
}

// Rotate takes the first step of a rotation. A new CA signs from then on, and the old one stays trusted, so that no client is locked out
// before it has a new certificate. old must be the newest CA.
func (r *Record) Rotate(old *Signer) error {
	if leaving := r.Leaving(); len(leaving) > 0 {
		return fmt.Errorf("the machine %s is still leaving the cluster, and could read the record: run keelson member evict %[1]s until it succeeds", leaving[0].Name)
	}
	if err := old.CheckRotation(); err != nil {
		return err
	}
	next, err := old.successor()
	if err != nil {
		return err
	}
	r.addCA(next)
	r.voidInvitations()
	r.settle()
	return r.Share(next)
}

// Retire takes the second step of a rotation. Only the newest CA stays trusted.
func (r *Record) Retire() {
	for _, id := range r.newestFirst()[1:] {
		ca := r.CAs[id]
		ca.Retired = true
		r.CAs[id] = ca
	}
	r.settle()
}

// ReplaceAll evicts every machine, retires every CA, and enters a first machine with a new CA. It is for a store in Postgres whose machines
// and CA are all lost. The result is a later copy of the same record, so an old machine that comes back reads its eviction.
func (r *Record) ReplaceAll(first Machine, ca *Signer) error {
	for id := range r.Machines {
		r.Advance(id, Evicted)
	}
	r.addCA(ca)
	r.Retire()
	if err := r.Add(first); err != nil {
		return err
	}
	return r.Share(ca)
}
