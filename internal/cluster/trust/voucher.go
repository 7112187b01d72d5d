package trust

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
)

// Vouchers let a machine hear others that its record lacks. It may have been off for years, or run on an old copy of its directory.
// The machine that enrolls a newcomer signs the newcomer's key, and those signatures lead back to a machine that the old record trusts.

// maxVouchers limits an introduction. A machine that has missed so many generations of machines must join again.
const maxVouchers = 100

// Voucher is a machine's signature under the key of a newcomer.
type Voucher struct {
	// By is the peer certificate of the machine that has signed.
	By        []byte `json:"by"`
	Signature []byte `json:"signature"`
}

func vouchedText(keyID string) []byte { return []byte("keelson machine " + keyID) }

// VouchedBy signs a newcomer's entry with the key of the machine that enrolls it.
func (m *Machine) VouchedBy(keyID string, key crypto.Signer) (err error) {
	sum := sha256.Sum256(vouchedText(m.ID()))
	m.Sponsor = keyID
	m.Signature, err = key.Sign(rand.Reader, sum[:], crypto.SHA256)
	return err
}

// Introduce returns the vouchers that lead from a machine back to the first one.
func (r *Record) Introduce(keyID string) (chain []Voucher) {
	for m := r.Machines[keyID]; m.Sponsor != "" && len(chain) < maxVouchers; m = r.Machines[m.Sponsor] {
		chain = append(chain, Voucher{By: r.Machines[m.Sponsor].Cert, Signature: m.Signature})
	}
	return chain
}

// Accepts reports whether the vouchers lead from a key to a trusted machine, without passing an evicted one.
func (r *Record) Accepts(keyID string, chain []Voucher) bool {
	for _, v := range chain[:min(len(chain), maxVouchers)] {
		if _, recorded := r.Machines[keyID]; recorded {
			break
		}
		by, err := x509.ParseCertificate(v.By)
		if err != nil || by.CheckSignature(x509.ECDSAWithSHA256, vouchedText(keyID), v.Signature) != nil {
			return false
		}
		keyID = KeyID(by)
	}
	return r.Trusts(keyID)
}
