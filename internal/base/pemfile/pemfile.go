package pemfile

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/text"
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
	content := strings.TrimRight(text.Decode(data), " \t\r\n")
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
