package audit

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/condition"
)

// Disk finds a backup directory that is not on a disk of its own.
type Disk struct {
	// Dir is the destination, or "" for a bucket. DataDirs hold the live data.
	Dir      string
	DataDirs []string
	// CheckMount is that of the destination.Directory.
	CheckMount func() error
}

// diskTime is how long a check waits for a share. The Auditor reports one that hangs.
const diskTime = time.Second

// Check returns a check that calls Look. While a look hangs, the check returns the result of the one before.
func (d *Disk) Check() condition.Check {
	var last atomic.Pointer[[]condition.Condition]
	last.Store(new([]condition.Condition))
	turn := make(chan struct{}, 1)
	return func(ctx context.Context) []condition.Condition {
		select {
		case turn <- struct{}{}:
		default:
			return *last.Load()
		}
		done := make(chan struct{})
		go func() {
			last.Store(new(d.Look()))
			<-turn
			close(done)
		}()
		select {
		case <-done:
		case <-ctx.Done():
		case <-time.After(diskTime):
		}
		return *last.Load()
	}
}

// Look returns backup_unmounted, backup_same_disk or nothing. The directories need not exist.
func (d *Disk) Look() []condition.Condition {
	simulated := func(path string) bool { return disk.At(path) != nil }
	if d.Dir == "" || simulated(d.Dir) || slices.ContainsFunc(d.DataDirs, simulated) {
		return nil
	}
	if err := d.CheckMount(); err != nil {
		return unusable(d.Dir, "", err).Against
	}
	dir, table := disk.ResolvePath(d.Dir), disk.ReadMountTable()
	device := table.Of(dir).Device
	if device == "" || !slices.ContainsFunc(d.DataDirs, func(data string) bool { return table.Of(disk.ResolvePath(data)).Device == device }) {
		return nil
	}
	text := "the backup in " + dir + " is on the same disk as the data, so losing that disk loses both"
	return []condition.Condition{{Name: condition.BackupSameDisk, Text: text}}
}
