package sim

import (
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

var needsRoom = map[disk.Kind]bool{disk.Write: true, disk.Create: true, disk.Mkdir: true}

// attach gives the present disk the node's faults. The caller must hold the lock.
func (n *node) attach(pause *gate) {
	latency := newDice(n.w.seed, uint64(n.w.dirs.Load()))
	n.disk.SetFree(n.free)
	n.disk.OnOp(func(op disk.Op) error {
		if op.Kind == disk.Sync || op.Kind == disk.SyncDir {
			latency.sleep(n.w.plan.syncTime + time.Duration(n.slow.Load()))
		}
		n.stall.Yield()
		pause.Yield()
		if trap := n.trap.Load(); trap != nil {
			(*trap)(op)
		}
		if n.failing.Load() > 0 && latency.chance(30) {
			return syscall.EIO
		}
		if needsRoom[op.Kind] && n.copyOnWrite.Load() && latency.chance(50) {
			return syscall.ENOSPC
		}
		return nil
	})
}

// insert replaces the disk by one with the files of dir. The server must be down.
func (n *node) insert(dir string) {
	n.change(func() {
		if n.disk != nil {
			n.disk.Close()
			os.RemoveAll(n.dir)
		}
		n.dir, n.disk = dir, simdisk.New(dir, n.w.dice.seed())
		n.attach(new(gate))
	})
}

// wipe disables the server, and gives it an empty disk.
func (n *node) wipe() {
	n.disable()
	n.insert(n.w.emptyDir())
	n.damaged.Store(false)
}

// image returns a directory with a snapshot of the disk.
func (n *node) image() string {
	dir := n.w.newDir()
	n.change(func() { n.disk.Image(simdisk.PowerCut, dir) })
	return dir
}

func (n *node) setFree(bytes int64) {
	n.change(func() {
		n.free = bytes
		n.disk.SetFree(bytes)
		if n.life != nil {
			n.life.cramped.Store(true)
		}
	})
}

const (
	databaseFile = "keelson.db"
	raftLogFiles = "raft/*.seg"
)

// flipBit changes one bit in the used part of a file of the member.
func (n *node) flipBit(pattern string) {
	n.damaged.Store(true)
	n.change(func() {
		paths, err := filepath.Glob(filepath.Join(n.dir, "data", "member", pattern))
		if n.w.must(err); len(paths) == 0 {
			return
		}
		path := pick(n.w.dice, paths...)
		if at, err := n.disk.FlipBit(path); err == nil { // the server may just have removed it
			n.w.tell("%s: a bit flips in byte %d of %s", n, at, filepath.Base(path))
		}
	})
}
