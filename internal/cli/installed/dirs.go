package installed

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// MakeDir creates a private directory for the server, unless the path exists. The directory never has its name without its owner.
func (p *Layout) MakeDir(path string) error {
	if !missing(path) {
		return syncdir.Path(path)
	}
	uid, gid, err := p.Owner()
	if err != nil {
		return err
	}
	parent := filepath.Dir(path)
	if err := MakeParents(parent); err != nil {
		return err
	}
	temp, err := os.MkdirTemp(parent, ".keelson-new-")
	if err != nil {
		return err
	}
	if uid != os.Geteuid() {
		err = os.Lchown(temp, uid, gid)
	}
	if err == nil {
		err = disk.RenameFile(temp, path)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("create %s for the user with ID %d: %w", path, uid, err), os.Remove(temp))
	}
	return syncdir.Path(path)
}

// MakeParents creates directories that the server can pass, whatever the umask is.
func MakeParents(dir string) error {
	if !missing(dir) {
		return syncdir.Path(dir)
	}
	if err := MakeParents(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := syncdir.Mkdir(dir); err != nil {
		return err
	}
	return os.Chmod(dir, 0o755)
}

func missing(path string) bool {
	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}
