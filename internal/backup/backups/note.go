package backups

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file keeps promise X9 of sqllog/RELAXED.md: crashes do not raise the revision out of a restore's reach.

const (
	// maxAboveBackup is how far above its backup a store may begin with relaxed writes. Twice as much would look like a restore.
	maxAboveBackup = headroom.Revisions / 4
	// backedUpStep is how far the backup goes on before the note is written again.
	backedUpStep   = maxAboveBackup / 25
	backedUpFormat = "version 1\nrevision %d\n"
)

var errAboveBackup = errors.New("the revision is far above that of the last backup, and each crash would raise it further")

// backedUpNote is a file with a revision that the backup has reached. A start needs it while the backup is unreachable.
type backedUpNote struct {
	path     string
	missing  bool
	revision int64
}

// readNote takes a note that cannot be read for revision 0.
func readNote(path string) *backedUpNote {
	text, err := os.ReadFile(path)
	n := &backedUpNote{path: path, missing: errors.Is(err, fs.ErrNotExist)}
	_, _ = fmt.Sscanf(string(text), backedUpFormat, &n.revision)
	return n
}

// check updates the note, and implements store.Options.CheckRelax.
func (n *backedUpNote) check(current, backedUp int64) (until string, err error) {
	switch {
	case n.missing: // a new or restored store need not wait for its first backup
		err = n.write(current)
	case backedUp >= n.revision+backedUpStep:
		err = n.write(backedUp)
	}
	if err == nil && current-max(n.revision, backedUp) >= maxAboveBackup {
		return "the next backup succeeds", errAboveBackup
	}
	return "", err
}

func (n *backedUpNote) write(revision int64) error {
	if err := datadir.WriteFile(n.path, fmt.Appendf(nil, backedUpFormat, revision)); err != nil {
		return err
	}
	n.missing = false
	n.revision = revision
	return nil
}
