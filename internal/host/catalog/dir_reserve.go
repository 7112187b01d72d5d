package catalog

import (
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// The code below keeps spare files, so that an operator can suspend and purge stores on a full disk. An entry is written over a spare file.
// Deleting a reserve would not be enough, because the store that has filled the disk takes any space that becomes free.

const (
	reserveName        = "reserve"
	spares, spareBytes = 32, 32 << 10
	// purgeSpares are only for purges, which make room.
	purgeSpares = 4
)

func isFull(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }

func (d *directory) spare(i int) string { return filepath.Join(d.path, reserveName, strconv.Itoa(i)) }

// fillReserve makes the missing spare files, as far as the disk has room.
func (d *directory) fillReserve() {
	if d.spares == spares {
		return
	}
	_ = os.Mkdir(filepath.Join(d.path, reserveName), 0o700) // it exists, or the writes fail too
	filler := make([]byte, spareBytes)
	for ; d.spares < spares; d.spares++ {
		path := d.spare(d.spares)
		if info, err := os.Stat(path); err == nil && info.Size() == spareBytes {
			continue
		}
		rand.Read(filler) // a file system may compress zeros away
		if os.WriteFile(path, filler, 0o600) != nil {
			_ = os.Remove(path)
			return
		}
	}
}

// writeDraft writes the stored form of an entry durably, and returns the file's path.
func (d *directory) writeDraft(s *Entry, body []byte) (path string, err error) {
	keep := purgeSpares
	switch {
	case s.State == Creating:
		keep = spares // a new store would not fit anyway
	case !s.Exists():
		keep = 0
	}
	path = filepath.Join(d.path, draftName)
	for err = overwrite(path, body); isFull(err) && d.spares > keep; err = overwrite(path, body) {
		_ = os.Remove(path) // makes room for a large entry, and on a file system that never writes in place
		d.spares--
		path = d.spare(d.spares)
	}
	return path, err
}

// overwrite is like os.WriteFile, but uses the blocks that the file has, and syncs it.
func overwrite(path string, body []byte) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	if _, err = f.Write(body); err == nil {
		err = errors.Join(f.Truncate(int64(len(body))), disk.SyncFile(f))
	}
	return errors.Join(err, f.Close())
}
