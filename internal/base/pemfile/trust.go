package pemfile

import (
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"slices"
)

// trust holds the allowed and rejected uses that OpenSSL appends to a TRUSTED CERTIFICATE (X509_CERT_AUX).
type trust struct {
	For     []asn1.ObjectIdentifier `asn1:"optional,omitempty"`
	Against []asn1.ObjectIdentifier `asn1:"optional,omitempty,tag:0"`
}

// splitTrust returns a block's certificate without its trust data, and reports whether the certificate is trusted for the given use.
// As in OpenSSL, a list of allowed uses excludes all other uses.
func splitTrust(block *pem.Block, use x509.ExtKeyUsage) (der []byte, trusted bool) {
	if block.Type != "TRUSTED CERTIFICATE" {
		return block.Bytes, true
	}
	var cert asn1.RawValue
	rest, err := asn1.Unmarshal(block.Bytes, &cert)
	if err != nil {
		return block.Bytes, true // package x509 rejects the malformed certificate later
	}
	if len(rest) == 0 {
		return cert.FullBytes, true
	}
	var t trust
	if _, err := asn1.Unmarshal(rest, &t); err != nil {
		return cert.FullBytes, false
	}
	named := func(id asn1.ObjectIdentifier) bool { return id.Equal(anyUse()) || id.Equal(useID(use)) }
	return cert.FullBytes, !slices.ContainsFunc(t.Against, named) && (t.For == nil || slices.ContainsFunc(t.For, named))
}

func anyUse() asn1.ObjectIdentifier { return asn1.ObjectIdentifier{2, 5, 29, 37, 0} }

func useID(use x509.ExtKeyUsage) asn1.ObjectIdentifier {
	switch use {
	case x509.ExtKeyUsageServerAuth:
		return asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 3, 1}
	case x509.ExtKeyUsageClientAuth:
		return asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 3, 2}
	}
	return anyUse()
}
