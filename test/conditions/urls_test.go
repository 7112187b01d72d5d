package conditions

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// urlUnusable deletes a socket's file, as a cleaner of /tmp does.
func urlUnusable(t *testing.T) (*server, cure) {
	s, path := newServer(t), filepath.Join(t.TempDir(), "s")
	restart := func(string) { s.start("--listen-client-urls=http://" + s.Endpoint + ",unix://" + path).ready() }
	restart("")
	s.awaitStatus(status.sound)
	assert.OK(t, os.Remove(path))
	return s, restart
}
