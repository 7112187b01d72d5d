package human

import (
	"os"
	"path/filepath"
	"testing"
)

func TestRead(t *testing.T) {
	for content, want := range map[string]string{
		"": "", "p": "p", "pä\n": "pä", " p \r\n": " p ", "p\xe4": "p\xe4",
		"\ufeffpä\r\n": "pä", "\xff\xfep\x00\xe4\x00\r\x00\n\x00": "pä", "\xfe\xff\x00p\x00\xe4": "pä",
	} {
		path := filepath.Join(t.TempDir(), "password")
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := ReadPassword(path); err != nil || got != want {
			t.Errorf("%q: got %q and error %v, want %q", content, got, err, want)
		}
	}
}
