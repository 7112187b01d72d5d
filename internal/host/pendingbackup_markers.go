package host

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// backedUpMarkers is a folder with a marker file for each location whose continuous backup has all that this host has served. The file has
// the store's last revision as a decimal number. Releases up to d69cb284 leave it empty, and ignore its content.
//
// A lost marker costs only a check. So a crash, a full disk and a new data directory all err on the safe side.
type backedUpMarkers string

// openBackedUpMarkers returns the markers for a backup's place. It removes those for other places, which would be out of date if the host
// returned to one. The place "" has none.
func openBackedUpMarkers(dataDir, place string) (backedUpMarkers, error) {
	root := filepath.Join(dataDir, datadir.BackedUp)
	own := fmt.Sprintf("v1-%.8x", sha256.Sum256([]byte(place)))
	folders, _ := os.ReadDir(root) // it may be missing
	for _, f := range folders {
		if f.Name() != own {
			if err := errors.Join(os.RemoveAll(filepath.Join(root, f.Name())), syncdir.Sync(root)); err != nil {
				return "", err
			}
		}
	}
	return backedUpMarkers(filepath.Join(root, own)), nil
}

func (m backedUpMarkers) file(location string) string {
	return filepath.Join(string(m), filepath.Base(location))
}

func (m backedUpMarkers) has(location string) bool {
	_, err := os.Stat(m.file(location))
	return err == nil
}

// write needs no sync and ignores errors, because a missing marker is safe.
func (m backedUpMarkers) write(location string, revision int64) {
	if os.MkdirAll(string(m), 0o700) == nil {
		_ = os.WriteFile(m.file(location), strconv.AppendInt(nil, revision, 10), 0o600)
	}
}

// revision returns 0 if it is unknown.
func (m backedUpMarkers) revision(location string) int64 {
	text, _ := os.ReadFile(m.file(location))
	revision, _ := strconv.ParseInt(string(text), 10, 64)
	return revision
}

// remove removes a marker durably. One that came back after a power failure would hide writes that the backup lacks.
func (m backedUpMarkers) remove(location string) error {
	if !m.has(location) {
		return nil
	}
	if err := os.Remove(m.file(location)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncdir.Sync(string(m))
}
