package restore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// A file that root's command creates gets the owner of its directory, or else the server could not open it. This file is about new
// directories whose parent belongs to root.

// lockWALDir is lockDestDir for a --wal-dir. If root's command creates the directory, it gets the owner of the data directory.
func lockWALDir(dir, dataDir string) (*destDir, error) {
	if _, err := os.Lstat(dir); !owner.InCommand() || !errors.Is(err, fs.ErrNotExist) {
		return lockDestDir(dir)
	}
	unowned := syncdir.MkdirAllLike(dir, dataDir)
	p, err := lockDestDir(dir)
	if err != nil {
		return nil, err
	}
	p.made = true
	if unowned != nil {
		owner.Warn(fmt.Sprintf("%s could not get the owner of %s: %v. Give it to the server's user before the start", dir, dataDir, unowned))
	}
	return p, nil
}

// warnIfLeftToRoot warns if the new data directory is root's, while a store beside it is another user's. The old data were probably moved
// there. That is only a guess, so it must not decide who can read the new data.
func (p *destDir) warnIfLeftToRoot() {
	if !owner.InCommand() || !p.made || userOf(p.dir) != 0 {
		return
	}
	parent := filepath.Dir(p.dir)
	siblings, _ := os.ReadDir(parent) // without them there is nothing to guess from
	for _, s := range siblings {
		old := filepath.Join(parent, s.Name())
		if !s.IsDir() {
			continue
		}
		if uid := userOf(datadir.Database.In(old)); uid != 0 {
			owner.Warn(fmt.Sprintf("the new directory %s belongs to root, but the store in %s belongs to the user %s. If the server runs as "+
				"%[3]s, give the new directory to that user before the start: chown -R %[3]s %[1]s", p.dir, old, owner.Name(uid)))
			return
		}
	}
}

// userOf returns the owner of a file, or root if the file is missing.
func userOf(path string) uint32 {
	info, err := os.Lstat(path)
	if err != nil {
		return 0
	}
	return info.Sys().(*syscall.Stat_t).Uid
}
