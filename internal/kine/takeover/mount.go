package takeover

import (
	"fmt"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/mounts"
)

// checkMount returns an error if kine's file is mounted without its directory, and the store has no mount of its own.
func (s *site) checkMount() error {
	dir := filepath.Dir(s.File)
	if s.File == "" || !mounts.Differ(s.File, dir) || s.hasStore && mounts.Differ(s.File+Suffix, dir) {
		return nil
	}
	return fmt.Errorf("%s is a mount point, but Keelson's data lie beside it, and would be lost with the container. Mount the whole directory %s instead", s.File, dir)
}
