// Package agetest makes keys for encrypted backups.
package agetest

import (
	"os"
	"path/filepath"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// Key makes a key. It returns the values for --backup-recipient and --backup-identity-file.
func Key(t testing.TB) (recipient, identityFile string) {
	t.Helper()
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	identityFile = filepath.Join(t.TempDir(), "backup.key")
	assert.OK(t, os.WriteFile(identityFile, []byte(key.String()+"\n"), 0o600))
	return key.Recipient().String(), identityFile
}
