package pki

import (
	"path/filepath"

	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// Beside returns the directory of "keelson init" or "keelson join" that lies beside a data directory, or "". The data directory need
// not exist. If its path has symbolic links, both the path and its target count.
func Beside(dataDir string) string {
	given, _ := filepath.Abs(dataDir)
	target, _ := filepath.EvalSymlinks(given)
	for _, data := range []string{given, target} {
		if dir := filepath.Join(filepath.Dir(data), "pki"); data != "" && exists(filepath.Join(dir, trust.RecordFile)) {
			return dir
		}
	}
	return ""
}
