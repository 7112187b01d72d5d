// Package pemfile reads certificates, keys and revocation lists.
//
// It takes what encoding/pem takes, also with a byte order mark. It accepts unrelated blocks, and OpenSSL's TRUSTED CERTIFICATE blocks.
// It refuses a file that is readable only in part. The error for an unusable file says what the file contains and how to convert the file.
// Errors and logs never contain key material.
//
// A File is read once, so its content cannot change between check and use. The package has no state.
package pemfile

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"os"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
)

var (
	// ErrEncrypted means that a key needs a password. The server has no flag for such a password.
	ErrEncrypted = errors.New("the key is encrypted")
	// ErrDamaged means that a block is truncated or is not valid PEM. The file may be half written.
	ErrDamaged = errors.New("a PEM block is cut off, damaged, indented, has lost a line break, or has an encoding or a byte order mark of its own")
)

// File is a PEM file as it was when it was read.
type File struct {
	path   string
	sum    [sha256.Size]byte
	raw    []byte // the content if it is binary DER; otherwise nil
	empty  bool
	blocks []*pem.Block
}

// derSequence is the first byte of every certificate, key and revocation list in DER.
const derSequence = 0x30

// Read reads a file. It refuses one that is readable only in part, because the rest may revoke a client or vouch for one.
// The methods of File check whether the content is of the right kind.
func Read(path string) (*File, error) { return ReadAs(path, path) }

// ReadAs is like Read, but errors about the content call the file name. It is for a path such as /proc/self/fd/9.
func ReadAs(path, name string) (*File, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	f := &File{path: name, sum: sha256.Sum256(data)}
	content := strings.TrimRight(human.DecodeText(data), " \t\r\n")
	f.empty = content == ""
	if bytes.HasPrefix(data, []byte{derSequence}) && !utf8.Valid(data) {
		f.raw = data
	}
	for block, rest := pem.Decode([]byte(content)); block != nil; block, rest = pem.Decode(rest) {
		f.blocks = append(f.blocks, block)
		if isCertificate(block) {
			der, _ := splitTrust(block, x509.ExtKeyUsageAny)
			if _, err := x509.ParseCertificate(der); err != nil {
				return nil, fmt.Errorf("%s: the certificate in PEM block %d cannot be read, so replace or remove it: %w", name, len(f.blocks), err)
			}
		}
	}
	// pem.Decode skips a damaged block. It leaves a marker without a block, or the start of a marker at the end of the file.
	// Without its zero bytes, the file also shows the markers of a block that was appended in another encoding.
	narrow := strings.ReplaceAll(string(data), "\x00", "")
	markers := max(countLines(content, "-----BEGIN "), countLines(content, "-----END "), countLines(narrow, "-----END "))
	lastLine := content[strings.LastIndexByte(content, '\n')+1:]
	cutInMarker := !f.empty && f.raw == nil && strings.HasPrefix("-----BEGIN ", lastLine)
	if cutInMarker || markers > len(f.blocks) {
		return nil, fmt.Errorf("%s: %w", name, ErrDamaged)
	}
	return f, nil
}

// countLines counts the lines that begin with a marker, also where pem.Decode overlooks it: after spaces or a lone carriage return.
// A regular expression is too slow for a bundle of CAs, which the S3 client reads for every request.
func countLines(content, marker string) (n int) {
	for line := range strings.Lines(strings.ReplaceAll(content, "\r", "\n")) {
		if strings.HasPrefix(strings.TrimSpace(line), marker) {
			n++
		}
	}
	return n
}

// Same reports whether both files had the same content when they were read. Both may be nil.
func (f *File) Same(other *File) bool {
	if f == nil || other == nil {
		return f == other
	}
	return f.sum == other.sum
}

// missing returns the error for a file that lacks the wanted content. The error describes the actual content.
func (f *File) missing(wanted string) error {
	has := "it has no PEM block, which begins with -----BEGIN"
	var kinds []string
	for _, b := range f.blocks {
		if kind := b.Type; !slices.Contains(kinds, kind) {
			kinds = append(kinds, kind)
		}
	}
	switch {
	case f.empty:
		has = "it is empty"
	case f.raw != nil:
		has = "it is binary (DER or PKCS #12) but must be PEM; openssl can convert it"
	case len(kinds) > 0:
		has = "it has " + strings.Join(kinds, ", ")
	}
	return fmt.Errorf("%s: no %s: %s", f.path, wanted, has)
}

// AddAuthorities adds a file's certificates to pool. It skips certificates whose OpenSSL trust data exclude the given use.
// Pass ExtKeyUsageServerAuth to verify servers, or ExtKeyUsageClientAuth to verify clients.
func AddAuthorities(pool *x509.CertPool, path string, use x509.ExtKeyUsage) error {
	f, err := Read(path)
	if err != nil {
		return err
	}
	return f.AddAuthorities(pool, use)
}

// AddAuthorities is like the function AddAuthorities, for a file that is already read.
func (f *File) AddAuthorities(pool *x509.CertPool, use x509.ExtKeyUsage) error {
	all, err := f.Certificates(use)
	for _, cert := range all {
		pool.AddCert(cert)
	}
	return err
}

// Certificates returns the certificates that may have the given use, in the file's order. It fails if there is none.
func (f *File) Certificates(use x509.ExtKeyUsage) (all []*x509.Certificate, _ error) {
	distrusted := false
	for _, block := range f.blocks {
		if !isCertificate(block) {
			continue
		}
		der, trusted := splitTrust(block, use)
		if !trusted {
			distrusted = true
			continue
		}
		cert, _ := x509.ParseCertificate(der) // Read has checked it
		all = append(all, cert)
	}
	switch {
	case len(all) > 0:
		return all, nil
	case distrusted:
		return nil, fmt.Errorf("%s: no usable certificates: the trust data of its certificates exclude this use", f.path)
	}
	return nil, f.missing("certificates")
}

// Check returns an error if one of the files is readable only in part. It is for files that a library reads, which would use that part.
// Check leaves a missing file to the library, and also a pipe, which can be read only once.
func Check(paths ...string) error {
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			if _, err := Read(path); err != nil {
				return err
			}
		}
	}
	return nil
}

func isCertificate(b *pem.Block) bool {
	return b.Type == "CERTIFICATE" || b.Type == "X509 CERTIFICATE" || b.Type == "TRUSTED CERTIFICATE"
}

// KeyPair combines the certificate chain in cert with the private key in key. cert and key may be the same file.
func KeyPair(cert, key *File) (tls.Certificate, error) {
	var chain, private []byte
	for _, block := range cert.blocks {
		if isCertificate(block) {
			der, _ := splitTrust(block, x509.ExtKeyUsageAny)
			chain = append(chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
	}
	if chain == nil {
		return tls.Certificate{}, cert.missing("certificates")
	}
	for _, block := range key.blocks {
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		if block.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(block.Headers["Proc-Type"], "ENCRYPTED") {
			return tls.Certificate{}, fmt.Errorf("%s: %w: save it without a password (openssl pkey)", key.path, ErrEncrypted)
		}
		private = pem.EncodeToMemory(block)
		break
	}
	if private == nil {
		return tls.Certificate{}, key.missing("private key")
	}
	pair, err := tls.X509KeyPair(chain, private)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("%s and %s: %w", cert.path, key.path, err)
	}
	return pair, nil
}

// LoadKeyPair reads both files and calls KeyPair.
func LoadKeyPair(certPath, keyPath string) (tls.Certificate, error) {
	cert, err := Read(certPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := Read(keyPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	return KeyPair(cert, key)
}

// LoadBundle is like LoadKeyPair, but the key's certificate may be anywhere in its file. That certificate comes first in the result.
func LoadBundle(certPath, keyPath string) (tls.Certificate, error) {
	cert, err := Read(certPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := Read(keyPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	for i := range cert.blocks {
		rotated := *cert
		rotated.blocks = slices.Concat(cert.blocks[i:], cert.blocks[:i])
		if pair, err := KeyPair(&rotated, key); err == nil {
			return pair, nil
		}
	}
	return KeyPair(cert, key)
}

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

// DescribeDistrust says why the verification of a certificate has failed. Unlike the error, the text never has the current time.
// So a log can tell a repeated failure from a new one.
func DescribeDistrust(err error) string {
	if unknown, ok := errors.AsType[x509.UnknownAuthorityError](err); ok && unknown.Cert != nil {
		return fmt.Sprintf("it is signed by an unknown CA, %q", unknown.Cert.Issuer)
	}
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return fmt.Sprintf("%q has expired, or is not valid yet", invalid.Cert.Subject)
	}
	if name, ok := errors.AsType[x509.HostnameError](err); ok {
		return "it lacks the name " + name.Host
	}
	return err.Error()
}

// ChangeError says why a server does not use TLS files that have changed.
type ChangeError struct {
	Err error
	// Unused has the paths whose content differs from what the server uses. It is not empty. The other files are not at fault.
	Unused []string
}

func (e *ChangeError) Error() string { return e.Err.Error() }

func (e *ChangeError) Unwrap() error { return e.Err }
