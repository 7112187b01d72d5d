package catalog

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// Trust has the certificates from the host's flags.
type Trust struct {
	// Host has the authorities in --trusted-ca-file, and Admin those in --admin-ca-file.
	Host, Admin []*x509.Certificate
	// Server is the host's own certificate, the first in --cert-file. No store may take one of its names. It may be nil.
	Server *x509.Certificate
}

// keyID is the hash of a public key. Two certificates with one key are the same authority, whatever else they say.
type keyID [sha256.Size]byte

func keyOf(cert *x509.Certificate) keyID {
	der, err := x509.MarshalPKIXPublicKey(cert.PublicKey) // a key may have several encodings
	if err != nil {
		der = cert.RawSubjectPublicKeyInfo
	}
	return sha256.Sum256(der)
}

// authority is a certificate that a rule trusts. It is immutable.
type authority struct {
	*x509.Certificate
	key keyID
	// proven reports whether the holder of the key stands behind this certificate: it is self-signed, or the host's flags name it.
	// Anybody can make an intermediate certificate for another's key.
	proven func() bool
}

// signed reports whether the key of parent has signed cert under parent's name. It checks nothing else.
func signed(parent, cert *x509.Certificate) bool {
	return bytes.Equal(cert.RawIssuer, parent.RawSubject) && parent.CheckSignature(cert.SignatureAlgorithm, cert.RawTBSCertificate, cert.Signature) == nil
}

// fromFlags returns the authorities of a file that the host's flags name.
func fromFlags(certs []*x509.Certificate) (all []*authority) {
	for _, cert := range certs {
		all = append(all, &authority{Certificate: cert, key: keyOf(cert), proven: func() bool { return true }})
	}
	return all
}

// parsed has the results of parseAuthorities by the hash of the text. Each change of the catalog needs the authorities of all stores.
var parsed memo[[sha256.Size]byte, []*authority]

// parseAuthorities reads the ClientCA of a store. The text must have nothing but certificates.
func parseAuthorities(text string) ([]*authority, error) {
	sum := sha256.Sum256([]byte(text))
	all, ok := parsed.get(sum)
	if ok {
		return all, nil
	}
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("it has a block %q, but must have only certificates", block.Type)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, &authority{Certificate: cert, key: keyOf(cert), proven: sync.OnceValue(func() bool { return signed(cert, cert) })})
	}
	if len(all) == 0 || len(all) != strings.Count(text, "-----BEGIN") {
		return nil, errors.New("it is not PEM, or a block is damaged")
	}
	parsed.put(sum, all)
	return all, nil
}

// rule says which certificates a store admits, or which belong to the administrators.
type rule struct {
	store       *Entry // nil for the administrators
	authorities []*authority
	names       []string // none: every name
}

// ruleOf returns the rule of a store. host has the authorities of Trust.Host. A store whose entry Check would refuse admits nobody.
func ruleOf(s *Entry, host []*authority) *rule {
	r := &rule{store: s, names: s.ClientNames}
	if s.ClientCA != "" {
		r.authorities, _ = parseAuthorities(s.ClientCA)
	} else if len(s.ClientNames) > 0 {
		r.authorities = host
	}
	return r
}

func (r *rule) String() string {
	if r.store == nil {
		return "the administrators"
	}
	if r.store.State == Deleted {
		return fmt.Sprintf("the deleted store %q", r.store.Name)
	}
	return fmt.Sprintf("the store %q", r.store.Name)
}

func (r *rule) trusts(key keyID) bool {
	return slices.ContainsFunc(r.authorities, func(a *authority) bool { return a.key == key })
}

// shares reports whether two rules have an authority in common.
func (r *rule) shares(other *rule) bool {
	return slices.ContainsFunc(r.authorities, func(a *authority) bool { return other.trusts(a.key) })
}
