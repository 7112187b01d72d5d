package destination

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// ErrNoRoom means that there is not enough disk space for a backup or its snapshot.
var ErrNoRoom = errors.New("backup: not enough disk space")

// Need is the free space required in an existing directory.
type Need struct {
	Dir   string
	Bytes int64
}

// Room checks that there is enough free space. If several directories are on one file system, their required bytes are added up.
func Room(needs ...Need) error { return room(needs, volumeOf) }

// volume is a file system, and how much of it is free.
type volume struct {
	id   uint64
	free float64
}

func room(needs []Need, of func(dir string) (volume, error)) error {
	all := map[uint64]float64{}
	for _, n := range needs {
		d, err := of(n.Dir)
		if err != nil {
			return err
		}
		all[d.id] += float64(n.Bytes)
		if all[d.id] > d.free {
			return fmt.Errorf("%w: %.0f bytes are needed on the file system of %s, but only %.0f are free", ErrNoRoom, all[d.id], n.Dir, d.free)
		}
	}
	return nil
}

// Places lists the directories of a server that makes backups. They must exist.
type Places struct {
	// Snapshots is the directory for the temporary snapshot. Backups is the directory for backups, or "" if they are not local.
	Snapshots, Backups string
	// Stores are the directories that hold the server's live data.
	Stores []string
}

// Room checks that there is free space for a snapshot of this size and for its backup.
// If one of these files goes to a disk with live data, that disk also needs a margin for the server's own writes.
func (p Places) Room(snapshot int64) error { return p.room(snapshot, volumeOf) }

// marginAtLeast is the minimum margin. Even a small store needs it: a busy server's write-ahead log and Raft log grow during a backup.
const marginAtLeast = 256 << 20

// margin returns the space reserved for the server's own writes during a backup: a quarter of the snapshot's size, but at least
// marginAtLeast. With a much larger margin, Room would refuse backups that fit.
//
// A backup makes four passes over the data: it writes and reads the snapshot, then writes and reads the stored copy. So the margin lets
// the server write 1/16 of the snapshot's size per pass. For example, if a pass runs at 100 MB/s, the server can write 6 MB/s.
func margin(snapshot int64) int64 { return max(snapshot/4, marginAtLeast) }

func (p Places) room(snapshot int64, of func(dir string) (volume, error)) error {
	needs := []Need{{p.Snapshots, snapshot}}
	if p.Backups != "" {
		needs = append(needs, Need{p.Backups, snapshot})
	}
	taken := map[uint64]bool{} // disks used by the snapshot or the backup
	for _, n := range needs {
		d, err := of(n.Dir)
		if err != nil {
			return err
		}
		taken[d.id] = true
	}
	for _, dir := range p.Stores {
		d, err := of(dir)
		if err != nil {
			return err
		}
		if taken[d.id] {
			needs, taken[d.id] = append(needs, Need{dir, margin(snapshot)}), false
		}
	}
	return room(needs, of)
}

// roomBeside checks that there is free space for n. If one of the stores is on the same disk, a margin must stay free for it.
func roomBeside(n Need, stores []string, of func(dir string) (volume, error)) error {
	own, err := of(n.Dir)
	if err != nil {
		return err
	}
	for _, dir := range stores {
		d, err := of(dir)
		if ignoreMissing(err) != nil {
			return err
		}
		if err == nil && d.id == own.id && own.free < float64(n.Bytes+marginAtLeast) {
			return fmt.Errorf("%w: the last %d MiB of this file system are reserved for the store in %s", ErrNoRoom, marginAtLeast>>20, dir)
		}
	}
	return room([]Need{n}, func(string) (volume, error) { return own, nil })
}

func volumeOf(dir string) (volume, error) {
	info, err := os.Stat(dir)
	if err != nil {
		return volume{}, err
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return volume{}, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	// Use floats, because an unlimited file system may report counts that overflow an integer.
	d := volume{free: float64(fs.Bavail) * float64(unit(&fs))}
	if fs.Blocks == 0 {
		d.free = math.Inf(1) // treat a file system that reports no size as unlimited
	}
	if device := disk.At(dir); device != nil {
		free, _ := device.Room()
		d.free = float64(free)
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok {
		d.id = uint64(stat.Dev)
	}
	return d, nil
}

// unit returns the size of the blocks that Statfs counts. Bsize is only the preferred I/O size, up to 1 MiB on NFS.
func unit(fs *unix.Statfs_t) int64 { return int64(cmp.Or(fs.Frsize, fs.Bsize)) }
