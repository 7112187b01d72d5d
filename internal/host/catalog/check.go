package catalog

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"
)

// The limits of an entry.
const (
	// MaxName is the length of a UUID. With the suffix of NewID, such a name just fits the name of a log in Postgres.
	MaxName = 36
	// MaxPEM bounds each of ClientCA, ServerCert and ServerKey, in bytes.
	MaxPEM = 64 << 10

	maxAuthorities = 16
	maxNames       = 64 // client names, and server names
	maxClientName  = 256
	maxRSABits     = 8192
)

var label = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$`)

// CheckName returns an error if no store can have this name.
func CheckName(name string) error {
	if len(name) > MaxName || !label.MatchString(name) {
		return fmt.Errorf("%.80q cannot be a store's name: use 1 to %d lower-case letters, digits and hyphens, with no hyphen at either end", name, MaxName)
	}
	return nil
}

// Check returns an error if s cannot be an entry of all, in place of the entry with the same name.
// It does not check clients and server names that stay as they are. So a store can still be changed after the host's flags have made
// its rule overlap another.
func Check(s *Entry, all *Listing, t Trust) error {
	if err := CheckName(s.Name); err != nil {
		return err
	}
	if s.Quota < 0 {
		return errors.New("--quota is negative: give a size such as 400MB, or 0 for the host's quota")
	}
	if max(len(s.ClientCA), len(s.ServerCert), len(s.ServerKey)) > MaxPEM {
		return fmt.Errorf("--client-ca, --server-cert-file and --server-key-file may have at most %d KiB each", MaxPEM>>10)
	}
	if max(len(s.ClientNames), len(s.ServerNames)) > maxNames {
		return fmt.Errorf("a store may have at most %d client names and %[1]d server names", maxNames)
	}
	old := all.Stores[s.Name]
	if old == nil || old.ClientCA != s.ClientCA || !slices.Equal(old.ClientNames, s.ClientNames) {
		if err := checkClients(s, t); err != nil {
			return err
		}
		if err := checkOverlaps(s, all, t); err != nil {
			return err
		}
	}
	if old == nil || old.ServerCert != s.ServerCert || old.ServerKey != s.ServerKey || !slices.Equal(old.ServerNames, s.ServerNames) {
		return checkServer(s, all, t)
	}
	return nil
}

func checkClients(s *Entry, t Trust) error {
	for i, name := range s.ClientNames {
		switch {
		case name == "" || len(name) > maxClientName || !utf8.ValidString(name) || strings.TrimSpace(name) != name ||
			strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsGraphic(r) }):
			return fmt.Errorf("--client-name %.80q: give a certificate's common name, of 1 to %d bytes, without control characters or outer spaces", name, maxClientName)
		case slices.Contains(s.ClientNames[:i], name):
			return fmt.Errorf("--client-name %q is given twice", name)
		}
	}
	switch {
	case s.ClientCA == "" && len(s.ClientNames) == 0:
		return errors.New("the store would have no clients: give --client-name, --client-ca or both")
	case s.ClientCA == "" && len(t.Host) == 0:
		return errors.New("the host has no --trusted-ca-file, so --client-name needs --client-ca")
	case s.ClientCA == "":
		return nil
	}
	authorities, err := parseAuthorities(s.ClientCA)
	if err != nil {
		return fmt.Errorf("--client-ca: %w", err)
	}
	if len(authorities) > maxAuthorities {
		return fmt.Errorf("--client-ca has %d certificates, and may have at most %d: give only the CAs of this store's clients", len(authorities), maxAuthorities)
	}
	for _, a := range authorities {
		if a.Version == 3 && !a.IsCA || a.KeyUsage != 0 && a.KeyUsage&x509.KeyUsageCertSign == 0 {
			return fmt.Errorf("--client-ca: %q is not a CA: give the certificate that signs the clients' certificates", a.Subject)
		}
		if !usableKey(a.PublicKey) {
			return fmt.Errorf("--client-ca: the key of %q must be ECDSA, Ed25519, ML-DSA, or RSA of 1024 to %d bits", a.Subject, maxRSABits)
		}
	}
	return nil
}

func usableKey(key any) bool {
	switch key := key.(type) {
	case *rsa.PublicKey:
		return key.N.BitLen() >= 1024 && key.N.BitLen() <= maxRSABits
	case *ecdsa.PublicKey, ed25519.PublicKey, *mldsa.PublicKey:
		return true
	}
	return false
}

// checkOverlaps compares the rule of s with that of the administrators, and with those of all other stores.
func checkOverlaps(s *Entry, all *Listing, t Trust) error {
	host := fromFlags(t.Host)
	mine := ruleOf(s, host)
	if err := overlap(mine, &rule{authorities: fromFlags(t.Admin)}); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(all.Stores)) {
		if other := all.Stores[name]; name != s.Name {
			if err := overlap(mine, ruleOf(other, host)); err != nil {
				return withPurge(err, other)
			}
		}
	}
	return nil
}

// withPurge adds a remedy to an error, if a deleted store is in the way.
func withPurge(err error, other *Entry) error {
	if other.State == Deleted {
		return fmt.Errorf(`%w, or run "keelson store delete --purge %s"`, err, other.Name)
	}
	return err
}

// overlap returns an error if one certificate could fit both rules, or if the authority of one could sign for the other.
func overlap(mine, other *rule) error {
	if mine.shares(other) {
		switch {
		case other.store == nil:
			return errors.New("the store's CA is also in --admin-ca-file: the administrators need a CA of their own")
		case len(other.names) == 0:
			return fmt.Errorf("%s admits every certificate of the same CA: use another CA, or set --client-name for both stores", other)
		case len(mine.names) == 0:
			return fmt.Errorf("%s has clients of the same CA: use another CA, or give --client-name", other)
		}
		for _, name := range mine.names {
			if slices.Contains(other.names, name) {
				return fmt.Errorf("%s already admits the name %q of the same CA: choose another --client-name", other, name)
			}
		}
	}
	for _, a := range mine.authorities {
		for _, b := range other.authorities {
			switch {
			case other.trusts(a.key) || mine.trusts(b.key):
			case a.below(b):
				return fmt.Errorf("the CA %q is signed by %q, so it can sign certificates for %s: use an independent CA", a.Subject, b.Subject, other)
			case b.below(a):
				return fmt.Errorf("the CA %q has signed %q, so %s could reach this store: use an independent CA", a.Subject, b.Subject, other)
			}
		}
	}
	return nil
}

// below reports whether parent has signed a.
func (a *authority) below(parent *authority) bool {
	// Most authorities are self-signed, and many have the same subject. Skip the signature for those.
	if string(a.RawIssuer) == string(a.RawSubject) && a.proven() {
		return false
	}
	return signed(parent.Certificate, a.Certificate)
}

func checkServer(s *Entry, all *Listing, t Trust) error {
	if len(s.ServerNames) == 0 && s.ServerCert == "" && s.ServerKey == "" {
		return nil
	}
	if len(s.ServerNames) == 0 || s.ServerCert == "" || s.ServerKey == "" {
		return errors.New("--server-name, --server-cert-file and --server-key-file belong together: give all three, or none")
	}
	pair, err := s.keyPair()
	if err != nil {
		return fmt.Errorf("--server-cert-file and --server-key-file: %w", err)
	}
	if strings.Contains(s.ServerCert, "PRIVATE KEY") {
		return errors.New("the server's certificate must not include a private key")
	}
	leaf, err := x509.ParseCertificate(pair.Certificate[0])
	if err != nil {
		return fmt.Errorf("--server-cert-file: %w", err)
	}
	if uses := leaf.ExtKeyUsage; len(uses) > 0 && !slices.Contains(uses, x509.ExtKeyUsageServerAuth) && !slices.Contains(uses, x509.ExtKeyUsageAny) {
		return errors.New("--server-cert-file is not for servers: give a certificate with the extended key usage serverAuth")
	}
	for i, name := range s.ServerNames {
		_, notIP := netip.ParseAddr(name)
		switch {
		case notIP == nil || len(name) > 253 || slices.ContainsFunc(strings.Split(name, "."), func(l string) bool { return !label.MatchString(l) }):
			return fmt.Errorf("--server-name %.80q: give a DNS name in lower case, without a port or a wildcard. Clients send no name for an IP address", name)
		case slices.Contains(s.ServerNames[:i], name):
			return fmt.Errorf("--server-name %q is given twice", name)
		case leaf.VerifyHostname(name) != nil:
			return fmt.Errorf("--server-cert-file is not valid for --server-name %q: its DNS names are %q", name, leaf.DNSNames)
		case t.Server != nil && t.Server.VerifyHostname(name) == nil:
			return fmt.Errorf("--server-name %q is a name in the host's --cert-file, which the clients of other stores may use: choose another name", name)
		}
		for _, other := range all.Stores {
			if other.Name != s.Name && slices.Contains(other.ServerNames, name) {
				return withPurge(fmt.Errorf("%s already has the server name %q: choose another name", &rule{store: other}, name), other)
			}
		}
	}
	return nil
}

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
