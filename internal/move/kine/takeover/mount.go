package takeover

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/mounts"
)

// checkMount returns an error if kine's file is mounted without its directory, and the store has no mount of its own.
func (s *tableAndStore) checkMount() error {
	dir := filepath.Dir(s.File)
	if s.File == "" || !mounts.Differ(s.File, dir) || s.hasStore && mounts.Differ(s.File+Suffix, dir) {
		return nil
	}
	return fmt.Errorf("%s is a mount point, but Keelson's data is stored next to it, and would be lost with the container. Mount the whole directory %s instead", s.File, dir)
}

// checkPlace returns an error if a new store cannot be renamed to its place. Only an empty, ordinary directory may be there.
func (s *tableAndStore) checkPlace() error {
	place := s.File + Suffix
	dir := filepath.Dir(s.File)
	info, err := os.Lstat(place)
	if err != nil {
		return nil
	}
	if files, _ := os.ReadDir(place); info.IsDir() && len(files) == 0 && !mounts.Differ(place, dir) {
		return nil
	}
	return fmt.Errorf("%s is in the way: it has no store, and Keelson must create it. Move it away. If it is a volume, mount the whole directory %s instead", place, dir)
}
