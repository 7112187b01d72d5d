package pemfile

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

// FuzzFile reads any file, and the input as the content of a block. The way an editor saves a text must not change its blocks.
func FuzzFile(f *testing.F) {
	root := testcert.Root("root")
	revoked := []x509.RevocationListEntry{{SerialNumber: big.NewInt(7), RevocationTime: root.NotBefore}}
	list, err := x509.CreateRevocationList(rand.Reader, &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: revoked}, root.Certificate, root.Key)
	if err != nil {
		f.Fatal(err)
	}
	uses, err := asn1.Marshal(trust{For: []asn1.ObjectIdentifier{useID(x509.ExtKeyUsageServerAuth)}, Against: []asn1.ObjectIdentifier{anyUse()}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add("a comment\n" + strings.TrimSpace(root.PEM()) + root.KeyPEM())
	f.Add(string(list))
	f.Add(string(slices.Concat(root.Raw, uses)))
	f.Fuzz(func(t *testing.T, text string) {
		path := filepath.Join(t.TempDir(), "file")
		blocksOf := func(text string) []*pem.Block {
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			file, err := Read(path)
			if err != nil {
				return nil
			}
			if all, err := file.Certificates(x509.ExtKeyUsageServerAuth); (len(all) == 0) == (err == nil) {
				t.Errorf("got %d certificates and error %v", len(all), err)
			}
			_, _ = file.Revoked()
			_, _ = KeyPair(file, file)
			return file.blocks
		}
		blocksOf(string(pem.EncodeToMemory(&pem.Block{Type: "TRUSTED CERTIFICATE", Bytes: []byte(text)})))
		want := blocksOf(text)
		if !utf8.ValidString(text) || strings.HasPrefix(text, "\ufeff") {
			return
		}
		wide, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
		for _, saved := range []string{wide, "\ufeff" + text} {
			if got := blocksOf(saved); !reflect.DeepEqual(got, want) {
				t.Errorf("%q has %d blocks, want the %d of %q", saved, len(got), len(want), text)
			}
		}
	})
}
