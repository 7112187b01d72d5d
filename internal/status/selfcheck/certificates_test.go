package selfcheck

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func TestCAExpiresWithItsRoot(t *testing.T) {
	root := testcert.Root("root", testcert.Expired)
	chain := root.Authority("intermediate").PEM() + root.PEM()
	renewed := testcert.Root("root", testcert.Key(root.Key))
	path := filepath.Join(t.TempDir(), "ca.crt")
	for text, want := range map[string]int{chain: 1, chain + renewed.PEM(): 0, chain + testcert.Root("successor").PEM(): 0} {
		assert.OK(t, os.WriteFile(path, []byte(text), 0o600))
		assert.Equal(t, len(certificateFiles{authorities: []string{path}, kept: true}.expiring()), want)
	}
}
