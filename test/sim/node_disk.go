package sim

import (
	"bytes"
	"encoding/binary"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// These are the mount points below a node's directory. The second is only for --wal-dir, and the last for --pki-dir.
const dataMount, walMount, pkiMount = "first", "second", "system"

// A drive is a mount point of a node, with its faults. They outlast a crash and a new disk.
type drive struct {
	name       string
	stall      gate
	slow       atomic.Int64 // what a sync takes longer, as a time.Duration
	failing    atomic.Int64 // positive while changes return I/O errors
	unreadable atomic.Int64 // the percentage of reads that do
	// copyOnWrite is set while the disk is full, and often even refuses to overwrite.
	copyOnWrite atomic.Bool

	// The node's lock guards these.
	disk *simdisk.Disk
	free int64 // for simdisk.Disk.SetFree
}

func (d *drive) hangs() bool { return d.stall.isShut() }

// anyDrive chooses the drive for a fault.
func (n *node) anyDrive() *drive { return n.oneOf(n.drives) }

// dataDrives leaves out the drive of --pki-dir, which is the first.
func (n *node) dataDrives() []*drive {
	if n.invited {
		return n.drives[1:]
	}
	return n.drives
}

func (n *node) oneOf(drives []*drive) *drive {
	d := pick(n.w.dice, drives...)
	if len(drives) > 1 {
		n.w.tell("  on the %s disk", d.name)
	}
	return d
}

func (n *node) stallAll() (end func()) {
	var e ends
	for _, d := range n.drives {
		e = append(e, d.stall.shut())
	}
	return e.all
}

var needsRoom = map[disk.Kind]bool{disk.Write: true, disk.Create: true, disk.Mkdir: true}

// attach gives the present disks their faults, and the seams of the present life. The caller must hold the lock.
func (n *node) attach() {
	chance, l := newDice(n.w.seed, uint64(n.w.dirs.Load())), n.life
	for _, d := range n.drives {
		d.disk.SetFree(d.free)
		d.disk.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Sync || op.Kind == disk.SyncDir {
				chance.sleep(n.w.plan.syncTime + time.Duration(d.slow.Load()))
			}
			d.stall.Yield()
			err := l.passChange(op)
			n.diskTrap.pass(op)
			switch {
			case d.failing.Load() > 0 && chance.chance(30):
				return l.ioError()
			case needsRoom[op.Kind] && d.copyOnWrite.Load() && chance.chance(50):
				return syscall.ENOSPC
			}
			return err
		})
		d.disk.OnRead(func(path string) error {
			if chance.chance(int(d.unreadable.Load())) {
				return l.ioError()
			}
			if l == nil || strings.Contains(path, ".seg") { // the Raft log reads under a sync.RWMutex
				return nil
			}
			return l.pass(seamRead, "a read of "+kindOfFile(path), syscall.EIO)
		})
	}
}

// ioError and passChange accept a nil life, for a command that works on the disk of a stopped server.
func (l *life) ioError() error {
	if l != nil {
		l.diskFailed.Store(true)
	}
	return syscall.EIO
}

func (l *life) passChange(op disk.Op) error {
	if l == nil {
		return nil
	}
	defer l.pause.Yield()
	switch what := "a " + op.Kind.String() + " of " + kindOfFile(op.Path); {
	case op.Kind == disk.Sync:
		return l.pass(seamSync, what, syscall.EIO)
	case op.Kind == disk.SyncDir: // on btrfs it needs room
		return l.pass(seamSync, what, syscall.EIO, syscall.ENOSPC)
	case needsRoom[op.Kind]:
		return l.pass(seamChange, what, syscall.EIO, syscall.ENOSPC)
	default:
		return l.pass(seamChange, what, syscall.EIO)
	}
}

// kindOfFile returns a file's name without its serial number.
func kindOfFile(path string) string {
	name := filepath.Base(path)
	if number, rest, ok := strings.Cut(name, "."); ok && strings.HasPrefix(number, "0") {
		return "*." + rest
	}
	return strings.TrimRight(name, "0123456789")
}

// insert replaces the disks of the data by new ones with the files of dir. The server must be down.
func (n *node) insert(dir string) { n.insertInto(n.dataDrives(), dir) }

// insertAll is like insert, but also replaces the disk of --pki-dir.
func (n *node) insertAll(dir string) { n.insertInto(n.drives, dir) }

func (n *node) insertInto(replaced []*drive, dir string) {
	n.change(func() {
		for _, d := range n.drives {
			if old := d.disk; old != nil && !slices.Contains(replaced, d) {
				n.w.must(os.RemoveAll(filepath.Join(dir, d.name)))
				d.disk = old.Crash(simdisk.Kill, filepath.Join(dir, d.name))
				old.Close()
				continue
			}
			if d.disk != nil {
				d.disk.Close()
			}
			n.w.must(os.MkdirAll(filepath.Join(dir, d.name), 0o700))
			d.disk = simdisk.New(filepath.Join(dir, d.name), n.w.dice.seed())
		}
		os.RemoveAll(n.dir)
		n.dir = dir
		n.attach()
		n.word.release()
	})
}

// insertOne is like insert, but replaces only one of two disks.
func (n *node) insertOne(dir string) {
	mixed, name := n.image(), n.oneOf(n.dataDrives()).name
	n.w.must(os.MkdirAll(filepath.Join(dir, name), 0o700))
	n.w.must(os.RemoveAll(filepath.Join(mixed, name)))
	n.w.must(os.Rename(filepath.Join(dir, name), filepath.Join(mixed, name)))
	n.insert(mixed)
}

// wipe disables the server, and gives it empty disks for its data.
func (n *node) wipe() {
	n.disable()
	n.insert(n.w.newDir())
	n.damaged.Store(false)
}

// destroy is like wipe, but the machine also loses its keys.
func (n *node) destroy() {
	n.wipe()
	n.insertAll(n.w.newDir())
}

// image returns a directory with a snapshot of the disks.
func (n *node) image() string { return n.copyDisks(simdisk.PowerCut) }

func (n *node) copyDisks(how simdisk.Loss) string {
	dir := n.w.newDir()
	n.change(func() {
		for _, d := range n.drives {
			d.disk.Image(how, filepath.Join(dir, d.name))
		}
	})
	return dir
}

func (n *node) setFree(d *drive, free int64) {
	n.change(func() {
		d.free = free
		d.disk.SetFree(free)
		if n.life != nil {
			n.life.cramped.Store(true)
		}
	})
}

const (
	databaseFile = "keelson.db"
	raftLogFiles = "raft/*.seg"
)

func (d *drive) memberFiles(dir, pattern string) []string {
	folder := map[string]string{dataMount: "data/member", walMount: "wal"}[d.name]
	paths, _ := filepath.Glob(filepath.Join(dir, d.name, folder, pattern)) // the pattern is well formed
	return paths
}

// loseSector clears the last sector of the Raft log that has the given bytes, and all after it. The server must be down.
func (n *node) loseSector(with []byte) {
	const sector = 512
	const initialLengthAt = 40 // in the header of a segment
	dir := n.image()
	for _, d := range n.drives {
		for _, path := range d.memberFiles(dir, raftLogFiles) {
			data, err := os.ReadFile(path)
			if n.w.must(err); bytes.Contains(data, with) {
				at := bytes.LastIndex(data, with) / sector * sector
				if at < int(binary.LittleEndian.Uint64(data[initialLengthAt:])) {
					n.w.tell("  it stays: a file is synced with its first write before it gets its name, so this loss would show as damage")
					return
				}
				clear(data[at:]) // a later write that survived would prove damage
				n.w.must(os.WriteFile(path, data, 0o600))
				n.insert(dir)
				return
			}
		}
	}
	n.w.fail(promiseDurable, "the Raft log of %s lacks a write that needed its vote", n)
}

// flipBit changes one bit in the used part of a file of the member.
func (n *node) flipBit(pattern string) {
	n.damaged.Store(true)
	n.change(func() {
		for _, d := range n.drives {
			paths := d.memberFiles(n.dir, pattern)
			if len(paths) == 0 {
				continue
			}
			path := pick(n.w.dice, paths...)
			if at, err := d.disk.FlipBit(path); err == nil { // the server may just have removed it
				n.w.tell("%s: a bit flips in byte %d of %s", n, at, filepath.Base(path))
			}
		}
	})
}
