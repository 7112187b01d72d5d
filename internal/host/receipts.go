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

// receipts is a folder with a file for each location whose continuous backup has all that this host has served (HO15).
// The file has the store's last revision as a decimal number. Releases up to d69cb284 leave it empty, and ignore its content.
// A lost receipt costs only a check. So a crash, a full disk and a new data directory all err on the safe side.
type receipts string

// openReceipts returns the receipts for a place, and removes those for other places. The place "" has none.
func openReceipts(dataDir, place string) (receipts, error) {
	root := filepath.Join(dataDir, datadir.Receipts)
	own := fmt.Sprintf("v1-%.8x", sha256.Sum256([]byte(place)))
	folders, _ := os.ReadDir(root) // it may be missing
	for _, f := range folders {
		if f.Name() != own {
			if err := errors.Join(os.RemoveAll(filepath.Join(root, f.Name())), syncdir.Sync(root)); err != nil {
				return "", err
			}
		}
	}
	return receipts(filepath.Join(root, own)), nil
}

func (r receipts) file(location string) string {
	return filepath.Join(string(r), filepath.Base(location))
}

func (r receipts) has(location string) bool {
	_, err := os.Stat(r.file(location))
	return err == nil
}

func (r receipts) issue(location string, revision int64) {
	if os.MkdirAll(string(r), 0o700) == nil {
		_ = os.WriteFile(r.file(location), strconv.AppendInt(nil, revision, 10), 0o600)
	}
}

// revision returns 0 if it is unknown.
func (r receipts) revision(location string) int64 {
	text, _ := os.ReadFile(r.file(location))
	revision, _ := strconv.ParseInt(string(text), 10, 64)
	return revision
}

// withdraw removes a receipt durably.
func (r receipts) withdraw(location string) error {
	if !r.has(location) {
		return nil
	}
	if err := os.Remove(r.file(location)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncdir.Sync(string(r))
}
