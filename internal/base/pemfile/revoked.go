package pemfile

import (
	"crypto/x509"
	"fmt"
	"math/big"
)

// Revoked is a set of serial numbers of revoked certificates. Nil is the empty set.
type Revoked map[string]bool

// Has reports whether the certificate with this serial number is revoked.
func (r Revoked) Has(serial *big.Int) bool { return r[string(serial.Bytes())] }

// Revoked merges all revocation lists in the file. The file may also be a single list in DER, the format that etcd requires.
func (f *File) Revoked() (Revoked, error) {
	var lists [][]byte
	if f.raw != nil {
		lists = [][]byte{f.raw}
	}
	for _, block := range f.blocks {
		if block.Type == "X509 CRL" {
			lists = append(lists, block.Bytes)
		}
	}
	if lists == nil {
		return nil, f.missing("revocation list")
	}
	revoked := Revoked{}
	for _, der := range lists {
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return nil, fmt.Errorf("%s: revocation list: %w", f.path, err)
		}
		for _, entry := range list.RevokedCertificateEntries {
			revoked[string(entry.SerialNumber.Bytes())] = true
		}
	}
	return revoked, nil
}
