package human

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
)

// FuzzRead checks that a password comes back from each way to save it.
func FuzzRead(f *testing.F) {
	for _, password := range []string{"secret", " two words ", "p\u00e4ss\U0001f511", "\x00\xff\n\x01", "\xff\xfea"} {
		f.Add(password)
	}
	f.Fuzz(func(t *testing.T, password string) {
		password = strings.TrimRight(password[:min(len(password), maxPasswordFile/4)], "\r\n")
		marked := strings.HasPrefix(password, "\xff\xfe") || strings.HasPrefix(password, "\xfe\xff") || strings.HasPrefix(password, "\ufeff")
		files := []string{password, password + "\r\n"}
		if utf8.ValidString(password) {
			wide, _ := unicode.UTF16(unicode.BigEndian, unicode.UseBOM).NewEncoder().String(password + "\r\n")
			files = append(files, wide, "\ufeff"+password+"\n")
		}
		path := filepath.Join(t.TempDir(), "password")
		for _, content := range files {
			if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
			if got, err := ReadPassword(path); !marked && (err != nil || got != password) {
				t.Errorf("%q was read as %q, with error %v", content, got, err)
			}
		}
	})
}
