package catalog

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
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
