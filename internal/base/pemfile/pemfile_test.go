package pemfile

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

// forms returns variants of a PEM file, as different editors and systems save it.
func forms(t *testing.T, data []byte) map[string][]byte {
	t.Helper()
	lines := func(end string) []byte { return bytes.ReplaceAll(data, []byte("\n"), []byte(end)) }
	wide := func(order func(uint16) []byte) []byte {
		var out []byte
		for _, unit := range utf16.Encode([]rune("\ufeff" + string(data))) {
			out = append(out, order(unit)...)
		}
		return out
	}
	return map[string][]byte{
		"as it is":              data,
		"Windows line ends":     lines("\r\n"),
		"blanks at line ends":   lines("  \n"),
		"empty lines":           lines("\n\n"),
		"no last line end":      bytes.TrimSpace(data),
		"a byte-order mark":     append([]byte("\ufeff"), data...),
		"UTF-16, little endian": wide(func(u uint16) []byte { return []byte{byte(u), byte(u >> 8)} }),
		"UTF-16, big endian":    wide(func(u uint16) []byte { return []byte{byte(u >> 8), byte(u)} }),
		"text around":           slices.Concat([]byte("Bag Attributes\n    friendlyName: ca\nsubject=CN = Büro\n"), data, []byte("\nthe end\n")),
	}
}

func write(t *testing.T, data []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file.pem")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func read(t *testing.T, data []byte) *File {
	t.Helper()
	f, err := Read(write(t, data))
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func block(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

// trusts loads data as a CA file, and reports for each certificate whether it chains to one of those CAs.
func trusts(t *testing.T, data []byte, use x509.ExtKeyUsage, certs ...*x509.Certificate) []bool {
	t.Helper()
	pool := x509.NewCertPool()
	if err := AddAuthorities(pool, write(t, data), use); err != nil {
		t.Log(err)
	}
	var list []bool
	for _, cert := range certs {
		_, err := cert.Verify(x509.VerifyOptions{Roots: pool, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
		list = append(list, err == nil)
	}
	return list
}

// TestAuthorities reads two certificates in every form, with other blocks among them.
func TestAuthorities(t *testing.T) {
	a := testcert.Root("a").Certificate
	b := testcert.Root("b").Certificate
	one, two := block("CERTIFICATE", a.Raw), block("CERTIFICATE", b.Raw)
	both := slices.Concat(one, two)
	for what, data := range forms(t, both) {
		if got := trusts(t, data, x509.ExtKeyUsageClientAuth, a, b); !slices.Equal(got, []bool{true, true}) {
			t.Errorf("%s: trusted = %v, want both true", what, got)
		}
	}
	for what, data := range map[string][]byte{
		"one twice":                  slices.Concat(one, one, two),
		"X509 CERTIFICATE":           slices.Concat(block("X509 CERTIFICATE", a.Raw), two),
		"TRUSTED, without data":      slices.Concat(block("TRUSTED CERTIFICATE", a.Raw), two),
		"a revocation list and keys": slices.Concat(one, block("X509 CRL", []byte{1}), block("DH PARAMETERS", []byte{1}), block("PRIVATE KEY", []byte{1}), two),
	} {
		if got := trusts(t, data, x509.ExtKeyUsageClientAuth, a, b); !slices.Equal(got, []bool{true, true}) {
			t.Errorf("%s: trusted = %v, want both true", what, got)
		}
	}
}

// TestPartOfAFileIsRefused cuts a file at each byte of its second block, and spoils that block in other ways.
func TestPartOfAFileIsRefused(t *testing.T) {
	ca := testcert.Root("a")
	cert, list := ca.PEM(), ca.RevocationList(ca.Client("1").Certificate)
	files := []string{cert[40:] + cert, cert + string(block("CERTIFICATE", []byte{0x30, 0})), list + strings.Replace(list, "\nM", "\n?", 1)}
	// pem.Decode skips these without a word.
	files = append(files, cert+strings.TrimSpace(cert)+cert, cert+"  "+strings.ReplaceAll(cert, "\n", "\n  "), cert+strings.ReplaceAll("name\n"+cert, "\n", "\r"))
	for _, whole := range []string{cert, list} {
		for n := 1; n < len(strings.TrimSpace(whole)); n++ {
			files = append(files, whole+whole[:n])
		}
	}
	path := write(t, nil)
	for _, text := range files {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Read(path); err == nil || !strings.Contains(err.Error(), path) {
			t.Fatalf("got %v, want an error that names the file, for:\n%s", err, text)
		}
	}
}

// TestTrustData checks that OpenSSL's trust data are obeyed. The bundles of Linux distributions contain distrusted CAs.
func TestTrustData(t *testing.T) {
	a := testcert.Root("a").Certificate
	server, client, mail := useID(x509.ExtKeyUsageServerAuth), useID(x509.ExtKeyUsageClientAuth), asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 3, 4}
	type ids = []asn1.ObjectIdentifier
	for what, c := range map[string]struct {
		data           any
		server, client bool
	}{
		"both":      {trust{For: ids{server, client}}, true, true},
		"servers":   {trust{For: ids{server, mail}}, true, false},
		"any":       {trust{For: ids{anyUse()}}, true, true},
		"mail":      {trust{For: ids{mail}}, false, false},
		"not any":   {trust{Against: ids{anyUse()}}, false, false},
		"no client": {trust{Against: ids{client}}, true, false},
		"a name":    {struct{ Alias string }{"büro"}, true, true},
	} {
		extra, err := asn1.Marshal(c.data)
		if err != nil {
			t.Fatal(err)
		}
		data := block("TRUSTED CERTIFICATE", slices.Concat(a.Raw, extra))
		if got := trusts(t, data, x509.ExtKeyUsageServerAuth, a)[0]; got != c.server {
			t.Errorf("%s: vouches for servers: %v", what, got)
		}
		if got := trusts(t, data, x509.ExtKeyUsageClientAuth, a)[0]; got != c.client {
			t.Errorf("%s: vouches for clients: %v", what, got)
		}
	}
}

// TestKeyPair reads a certificate and its key in every form.
func TestKeyPair(t *testing.T) {
	cert := testcert.Root("a")
	sec1, err := x509.MarshalECPrivateKey(cert.Key.(*ecdsa.PrivateKey))
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(cert.Key)
	if err != nil {
		t.Fatal(err)
	}
	certPEM, keyPEM := block("CERTIFICATE", cert.Raw), block("PRIVATE KEY", pkcs8)
	for what, data := range forms(t, certPEM) {
		if _, err := KeyPair(read(t, data), read(t, forms(t, keyPEM)[what])); err != nil {
			t.Errorf("%s: KeyPair failed: %v", what, err)
		}
	}
	for what, both := range map[string][]byte{
		"the key first":    slices.Concat(keyPEM, certPEM),
		"the key last":     slices.Concat(certPEM, certPEM, keyPEM),
		"SEC 1":            slices.Concat(certPEM, block("EC PARAMETERS", []byte{6, 0}), block("EC PRIVATE KEY", sec1)),
		"TRUSTED":          slices.Concat(block("TRUSTED CERTIFICATE", slices.Concat(cert.Raw, []byte{0x30, 0})), keyPEM),
		"X509 CERTIFICATE": slices.Concat(block("X509 CERTIFICATE", cert.Raw), keyPEM),
	} {
		path := write(t, both)
		if _, err := LoadKeyPair(path, path); err != nil {
			t.Errorf("%s: LoadKeyPair failed: %v", what, err)
		}
	}
	old, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	pkcs1 := slices.Concat(block("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(old)), []byte(cert.Client("old", testcert.Key(old)).PEM()))
	if _, err := KeyPair(read(t, pkcs1), read(t, pkcs1)); err != nil {
		t.Errorf("PKCS #1: %v", err)
	}
}

// TestMessages checks that the error for an unusable file names the file and the problem.
func TestMessages(t *testing.T) {
	cert := testcert.Root("a")
	pkcs8, err := x509.MarshalPKCS8PrivateKey(cert.Key)
	if err != nil {
		t.Fatal(err)
	}
	certPEM, keyPEM := block("CERTIFICATE", cert.Raw), block("PRIVATE KEY", pkcs8)
	legacy := pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Headers: map[string]string{"Proc-Type": "4,ENCRYPTED", "DEK-Info": "AES-256-CBC,00"}, Bytes: []byte("x")})
	for _, c := range []struct{ what, cert, key, want string }{
		{"encrypted", string(certPEM), string(block("ENCRYPTED PRIVATE KEY", pkcs8)), "is encrypted"},
		{"encrypted as of old", string(certPEM), string(legacy), "is encrypted"},
		{"key in DER", string(certPEM), string(pkcs8), "no private key: it is binary"},
		{"certificate in DER", string(cert.Raw), string(keyPEM), "no certificates: it is binary"},
		{"empty", "", string(keyPEM), "it is empty"},
		{"blank", "\ufeff \r\n", string(keyPEM), "it is empty"},
		{"text", "hello", string(keyPEM), "no PEM block"},
		{"switched", string(keyPEM), string(certPEM), "no certificates: it has PRIVATE KEY"},
		{"PKCS #7", string(block("PKCS7", []byte("x"))), string(keyPEM), "it has PKCS7"},
		{"cut off", string(certPEM[:99]), string(keyPEM), "cut off"},
		{"another's", string(certPEM), testcert.Root("b").KeyPEM(), "does not match"},
	} {
		_, err := LoadKeyPair(write(t, []byte(c.cert)), write(t, []byte(c.key)))
		if err == nil || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "file.pem") {
			t.Errorf("%s: got %v, want an error that names the file and the problem", c.what, err)
		}
	}
	if _, err := LoadKeyPair(write(t, certPEM), "/nonexistent"); !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
}

// TestRevoked checks that all revocation lists in a file are read.
func TestRevoked(t *testing.T) {
	cert := testcert.Root("a")
	one, two, three := cert.Client("1"), cert.Client("2"), cert.Client("3")
	first := cert.RevocationList(one.Certificate)
	for what, data := range forms(t, []byte(first+cert.PEM()+cert.RevocationList(two.Certificate))) {
		r, err := read(t, data).Revoked()
		if err != nil || !r.Has(one.SerialNumber) || !r.Has(two.SerialNumber) || r.Has(three.SerialNumber) {
			t.Errorf("%s: Revoked() = %v, %v; want certificates 1 and 2", what, r, err)
		}
	}
	der, _ := pem.Decode([]byte(first))
	if r, err := read(t, der.Bytes).Revoked(); err != nil || !r.Has(one.SerialNumber) {
		t.Errorf("in DER: Revoked() = %v, %v; want certificate 1", r, err)
	}
	for _, data := range [][]byte{nil, block("CERTIFICATE", cert.Raw), block("X509 CRL", []byte("x")), cert.Raw} {
		if r, err := read(t, data).Revoked(); err == nil {
			t.Errorf("Revoked() = %v, want an error", r)
		}
	}
}

// PowerShell appends UTF-16 to any file. The block in the other encoding must not be dropped without a word.
func TestMixedEncodings(t *testing.T) {
	plain := testcert.Root("root").PEM()
	wide := "\xff\xfe" + strings.Join(strings.Split(plain, ""), "\x00") + "\x00"
	for name, content := range map[string]string{
		"UTF-16 after UTF-8": plain + wide, "UTF-8 after UTF-16": wide + plain, "two marks": "\ufeff" + plain + "\ufeff" + plain,
	} {
		path := filepath.Join(t.TempDir(), "ca.crt")
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Read(path); !errors.Is(err, ErrDamaged) {
			t.Errorf("%s: got %v, want ErrDamaged", name, err)
		}
	}
}
