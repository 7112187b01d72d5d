// Package shortdir makes temporary directories for Unix sockets. The path of testing.T.TempDir can exceed their limit of 108 bytes.
package shortdir

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// New creates a directory, and removes it when the test ends.
func New(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "k")
	assert.OK(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}
