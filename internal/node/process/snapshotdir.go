package process

import (
	"log/slog"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// snapshotDirs has the candidates for the directory in which snapshots are made.
type snapshotDirs struct {
	given  string // --snapshot-dir
	member string // the member directory; empty if the store has no local files
	logger *slog.Logger
}

// choose returns the directory for snapshots. It uses --snapshot-dir if that is set. The default is the store's directory,
// or the system's temporary directory if the store has no local files. Other servers may share a parent directory, so the
// server uses its own subdirectory there.
func (d snapshotDirs) choose(own string) string {
	if d.given != "" {
		dir := filepath.Join(d.given, own)
		err := trySnapshotDir(dir)
		if err == nil {
			return dir
		}
		// The default directory is better than making no snapshots.
		d.logger.Warn("snapshots cannot be made in --snapshot-dir; the default directory is used", "error", err)
	}
	if d.member != "" {
		return d.member
	}
	return filepath.Join(os.TempDir(), own)
}

// trySnapshotDir creates dir, and checks that a snapshot's work directory can be made in it.
func trySnapshotDir(dir string) error {
	if err := syncdir.MkdirAll(dir); err != nil {
		return err
	}
	work, err := os.MkdirTemp(dir, "snapshot-")
	if err != nil {
		return err
	}
	return os.Remove(work)
}
