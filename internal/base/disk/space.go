package disk

import (
	"cmp"
	"errors"
	"math"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

// A store needs free space in order to free space: a compaction is a write, and a deletion needs a journal. Two rules keep that space.
//
//   - Whatever a store keeps by choice gives way before the disk is short (Space.Crowds).
//   - A store takes no new data into its reserve, which is smaller (Space.InReserve). Deletions and compactions may use the reserve.

const (
	// A disk is short with less than 1/shortPart of it free, and less than shortBytes.
	shortPart, shortBytes = 3, 64 << 20
	// A disk is low with less than 1/lowPart of it free, and less than lowBytes.
	lowPart, lowBytes = 10, 1e9
	// The reserve is 1/reservePart of the store, and at most reserveBytes.
	reservePart, reserveBytes = 3, 32 << 20
	// Less than trifle is not worth giving up. A store below smallStore has too little to free, and so has no reserve.
	trifle, smallStore = 4 << 20, 8 << 20
	// fastestFill is the assumed limit of a store's growth, in bytes per millisecond.
	fastestFill = 2 << 20
	// unlimited is the size of a disk that reports none. Sums with it do not overflow.
	unlimited = math.MaxInt64 / 2
)

// ErrReserve means that a store refuses new data, but still takes deletions and compactions.
var ErrReserve = errors.New("the rest of the disk is reserved for deletions and compactions")

// Space has the bytes that this process may still write to a disk, and the disk's size.
type Space struct{ Free, Total int64 }

// SpaceOf measures the disk of a directory. A disk that cannot be measured counts as unlimited.
func SpaceOf(dir string) Space {
	s, forRoot, err := measure(dir)
	if err != nil || s.Total <= 0 || s.Free < 0 || s.Free > unlimited {
		return Space{unlimited, unlimited}
	}
	if forRoot > 0 && os.Geteuid() == 0 {
		s.Free += forRoot
	}
	return s
}

// SpaceFor returns the space that would be left if a database file had just the size of its data. So the file's free pages count as
// free, and unsaved data count as written.
func SpaceFor(file string, data int64) Space {
	s := SpaceOf(filepath.Dir(file))
	if info, err := os.Stat(file); err == nil {
		s.Free += info.Size() - data
	}
	return s
}

// Low reports whether the operator should be warned.
func (s Space) Low() bool { return s.Free < min(s.Total/lowPart, lowBytes) }

// Short reports whether the disk has no room for anything that is kept by choice.
func (s Space) Short() bool { return s.Free < min(s.Total/shortPart, shortBytes) }

// Crowds reports whether so many bytes, which are kept by choice, must give way. The more is kept, the earlier it does. So a
// small history survives on a large disk that other files have nearly filled.
func (s Space) Crowds(kept int64) bool {
	s.Free -= min(kept, s.Total/lowPart, lowBytes)
	return kept >= trifle && s.Short()
}

// InReserve reports whether a store with so much data must refuse more.
func (s Space) InReserve(data int64) bool {
	return data >= smallStore && s.Free < min(data/reservePart, reserveBytes)
}

// Ample reports whether the disk is so far from full that a store need not measure itself.
func (s Space) Ample() bool { return s.Free > 2*lowBytes }

// Pause returns how long a growing store may wait before it measures the disk again.
func (s Space) Pause() time.Duration {
	return time.Duration(min(max(s.Free/fastestFill, 5), 10_000)) * time.Millisecond
}

// Room returns the bytes that a user without privileges may still write to the disk of a directory, and the disk's size.
func Room(dir string) (free, total int64, err error) {
	s, _, err := measure(dir)
	return s.Free, s.Total, err
}

// ext4 keeps blocks for root. It also keeps 1/ext4OwnPart of the disk for itself, up to ext4OwnBlocks.
const ext4Magic, ext4OwnPart, ext4OwnBlocks = 0xef53, 50, 4096

// measure returns the space of a user without privileges, and how much more root may write.
func measure(dir string) (s Space, forRoot int64, err error) {
	if device := At(dir); device != nil {
		s.Free, s.Total = device.Room()
		return s, 0, nil
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return s, 0, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	block := int64(cmp.Or(fs.Frsize, fs.Bsize)) // Bsize is only the preferred size of a write
	if fs.Type == ext4Magic {
		forRoot = (int64(fs.Bfree-fs.Bavail) - min(int64(fs.Blocks)/ext4OwnPart, ext4OwnBlocks)) * block
	}
	return Space{int64(fs.Bavail) * block, int64(fs.Blocks) * block}, forRoot, nil
}

// OutOfInodes reports whether the file system of a path has too few inodes for the files of a start.
func OutOfInodes(path string) bool {
	const needed = 8
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Files > 0 && fs.Ffree < needed // some file systems count none
}
