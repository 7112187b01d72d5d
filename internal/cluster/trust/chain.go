package trust

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// The certificates above a CA are those of the operator's root, and the cross-signed ones of earlier rotations.

// chainAbove returns the certificates of the pool that lead from ca towards a root, in that order. The chain of a self-signed CA
// begins with its cross-signed certificate.
func chainAbove(ca *x509.Certificate, pool []*x509.Certificate) (chain [][]byte) {
	pool = slices.DeleteFunc(slices.Clone(pool), ca.Equal)
	isNext := func(c *x509.Certificate) bool { return signedBy(ca, c) }
	if selfSigned(ca) {
		isNext = func(c *x509.Certificate) bool { return KeyID(c) == KeyID(ca) && !selfSigned(c) }
	}
	for i := slices.IndexFunc(pool, isNext); i >= 0; {
		last := pool[i]
		if chain = append(chain, last.Raw); selfSigned(last) {
			break
		}
		pool = slices.DeleteFunc(pool, last.Equal)
		i = slices.IndexFunc(pool, func(c *x509.Certificate) bool { return signedBy(last, c) })
	}
	return chain
}

// Issuers returns the certificates that a client needs to trust this CA: its own, and those up to its root. OpenSSL accepts no
// chain that ends below a root.
func (s *Signer) Issuers() [][]byte {
	if selfSigned(s.Cert) {
		return [][]byte{s.Cert.Raw}
	}
	return append([][]byte{s.Cert.Raw}, s.Chain...)
}

// longestPath returns the certificates between a leaf and the oldest or highest CA that a client may trust, that CA included.
func (s *Signer) longestPath() []*x509.Certificate {
	if selfSigned(s.Cert) && len(s.Chain) > 0 {
		return parseAll(s.Chain)
	}
	return parseAll(s.Issuers())
}

// Intermediates returns the certificates that a server sends with its own.
func (s *Signer) Intermediates() (all [][]byte) {
	for _, c := range s.longestPath() {
		if !selfSigned(c) {
			all = append(all, c.Raw)
		}
	}
	return all
}

// AreIssuers reports whether the certificates are CAs of the record, alone or with the certificates above them.
func (r *Record) AreIssuers(certs []*x509.Certificate) bool {
	var known [][]byte
	for _, c := range certs {
		if ca, recorded := r.CAs[Fingerprint(c.Raw)]; recorded {
			known = append(append(known, ca.Cert), ca.Chain...)
		}
	}
	return !slices.ContainsFunc(certs, func(c *x509.Certificate) bool { return !hasCertificate(known, c.Raw) })
}

func selfSigned(cert *x509.Certificate) bool { return bytes.Equal(cert.RawIssuer, cert.RawSubject) }

// signedBy reports whether the key of parent has signed cert.
func signedBy(cert, parent *x509.Certificate) bool {
	return bytes.Equal(cert.RawIssuer, parent.RawSubject) && cert.CheckSignatureFrom(parent) == nil
}

func hasCertificate(all [][]byte, der []byte) bool {
	return slices.ContainsFunc(all, func(other []byte) bool { return bytes.Equal(other, der) })
}

// parseAll leaves out what it cannot parse.
func parseAll(all [][]byte) (certs []*x509.Certificate) {
	for _, der := range all {
		if cert, err := x509.ParseCertificate(der); err == nil {
			certs = append(certs, cert)
		}
	}
	return certs
}
