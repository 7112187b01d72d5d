package sqlite

import (
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// mountDisk puts a directory on a simulated disk until the test ends.
func mountDisk(t *testing.T, dir string, seed uint64) *simdisk.Disk {
	d := simdisk.New(dir, seed)
	t.Cleanup(d.Close)
	return d
}

// openOnDisk opens a new log on a simulated disk.
func openOnDisk(t *testing.T, opts Options) (*Log, *simdisk.Disk) {
	t.Helper()
	d := mountDisk(t, t.TempDir(), testseed.For(t))
	opts.Path = filepath.Join(d.Dir(), "log.db")
	opts.Logger = slog.New(slog.DiscardHandler)
	l := openLog(t, opts)
	t.Cleanup(func() { d.OnOp(nil) })
	return l, d
}

func isJournal(op disk.Op) bool { return strings.HasSuffix(op.Path, "-journal") }

// databaseFails returns a hook that fails one kind of operation on the database file.
func databaseFails(kind disk.Kind) func(disk.Op) error {
	return func(op disk.Op) error {
		if op.Kind == kind && !isJournal(op) {
			return syscall.EIO
		}
		return nil
	}
}

// failLastSync fails the final directory sync of the next save.
func failLastSync(d *simdisk.Disk) {
	removed := false
	d.OnOp(func(op disk.Op) error {
		if removed && op.Kind == disk.SyncDir {
			d.OnOp(nil)
			return syscall.EIO
		}
		removed = op.Kind == disk.Remove
		return nil
	})
}

// cutPower writes the files that a power loss leaves to dir. Most losses destroy the blocks that were being written.
func cutPower(d *simdisk.Disk, dir string, r *rand.Rand) {
	how := simdisk.FlashCut
	if r.IntN(3) == 0 {
		how = simdisk.PowerCut
	}
	d.Image(how, dir)
}
