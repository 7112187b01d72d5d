package migrate

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPasswordFileWithByteOrderMark(t *testing.T) {
	p, err := ParseTarget("kine+mysql://u@tcp(h:1)/d")
	p.PasswordFile = filepath.Join(t.TempDir(), "password")
	if err == nil {
		err = os.WriteFile(p.PasswordFile, []byte("\xff\xfep\x00w\x00\r\x00\n\x00"), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	if got, err := p.source(); err != nil || got != "u:pw@tcp(h:1)/d" {
		t.Errorf("got %q and error %v, want the password pw", got, err)
	}
}
