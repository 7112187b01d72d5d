package server

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestReadRootPassword(t *testing.T) {
	path, longest := filepath.Join(t.TempDir(), "password"), strings.Repeat("x", maxPassword)
	if _, err := readRootPassword(path); err == nil || !strings.Contains(err.Error(), "--initial-root-password-file") {
		t.Errorf("a missing file: got %v", err)
	}
	for _, c := range []struct{ content, want, refused string }{
		{content: "\ufeff hush ä \r\n", want: " hush ä "},
		{content: "\xff\xfep\x00\xe4\x00\r\x00\n\x00", want: "pä"},
		{content: longest + "\n", want: longest},
		{content: "", refused: "is empty"},
		{content: "\ufeff \r\n", refused: "is empty"},
		{content: "hush\nhush\n", refused: "several lines"},
		{content: "hush\xe4", refused: "not text"},
		{content: "h\x00u\x00", refused: "not text"},
		{content: "hush" + longest[3:], refused: "72 bytes"},
		{content: strings.Repeat("hush", 1<<19), refused: "1 MiB"},
	} {
		if err := os.WriteFile(path, []byte(c.content), 0o600); err != nil {
			t.Fatal(err)
		}
		got, err := readRootPassword(path)
		if got != c.want || (err != nil) != (c.refused != "") || err != nil && (!strings.Contains(err.Error(), c.refused) || strings.Contains(err.Error(), "hush")) {
			t.Errorf("%.20q: got %q and %v, want %q and %q", c.content, got, err, c.want, c.refused)
		}
	}
}
