package raft

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// useSlowDisk puts a member on a disk that sleeps in every operation.
func (c *cluster) useSlowDisk(id uint64) *simdisk.Disk {
	d := simdisk.New(c.t.TempDir(), id)
	d.OnOp(func(disk.Op) error {
		time.Sleep(3 * time.Millisecond)
		return nil
	})
	c.dirs[id] = d.Dir()
	return d
}

// Members append, save, copy and close on slow disks. The test hangs if one of them waits for a lock of package sync meanwhile.
func TestSlowDiskLetsTimePass(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		for id := uint64(1); id <= 3; id++ {
			d := c.useSlowDisk(id)
			defer d.Close()
			defer c.close(id)
		}
		c.found(3)
		leader, _ := c.leader(0)
		behind := leader%3 + 1
		var users sync.WaitGroup
		defer users.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		for id := range c.dirs {
			l := c.log(id)
			users.Go(func() {
				for wait.Sleep(ctx, 5*time.Millisecond) {
					_, _, _ = l.Size(ctx)
				}
			})
			for range 4 {
				users.Go(func() {
					for wait.Sleep(ctx, 5*time.Millisecond) {
						_ = l.saveAll(ctx) // only its waits matter
					}
				})
			}
		}
		c.fabric.isolate(behind, true)
		for range 120 {
			c.putWithout(behind, 1000)
		}
		c.cut(c.log(leader))
		epoch := c.log(behind).epoch.Load()
		c.fabric.isolate(behind, false)
		c.same(leader, behind, c.put(10))
		if c.log(behind).epoch.Load() == epoch {
			t.Error("the member has caught up without a copy")
		}
	})
}

// The simulated disk reads the files for an image. That must not look like a copy by another program, and the image must be complete.
func TestImageIsNoCopy(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		d := c.useSlowDisk(1)
		defer d.Close()
		c.found(1)
		var end drivers.End
		for range 70 {
			end = c.put(1000)
		}
		image := t.TempDir()
		d.Image(simdisk.PowerCut, image)
		if c.log(1).held() {
			t.Error("the image counts as a copy")
		}
		c.close(1)
		c.dirs[1] = image
		c.opensAt(1, end)
	})
}

// The disk is full from each step of the installation on, for a second. The old database has unsaved batches.
func TestCopyIsInstalledAfterFullDisk(t *testing.T) {
	slow.Test(t)
	for step, reached := int64(1), true; reached; step++ {
		simtime.Test(t, func(t *testing.T) {
			c := newCluster(t)
			d := c.useSlowDisk(2)
			defer d.Close()
			defer c.close(2)
			c.found(1)
			c.addLearner(c.put(10))
			c.same(1, 2, c.put(5000))
			l := c.log(2)
			c.fabric.isolate(2, true)
			time.Sleep(time.Second)
			for range 70 {
				c.put(10)
			}
			if err := errors.Join(l.flush(t.Context()), c.log(1).saveAll(t.Context())); err != nil {
				t.Fatal(err)
			}
			c.log(1).requestCut(c.log(1).node.Load())
			time.Sleep(time.Second)
			var steps atomic.Int64
			d.OnOp(func(op disk.Op) error {
				// On btrfs a directory's sync needs room too.
				needsRoom := (op.Kind == disk.Write || op.Kind == disk.Create) && strings.Contains(op.Path, "keelson.db") ||
					op.Kind == disk.SyncDir && op.Path == d.Dir()
				if needsRoom && l.node.Load().counts.installing.Load() && steps.Add(1) >= step {
					time.AfterFunc(time.Second, func() { d.OnOp(nil) })
					return syscall.ENOSPC
				}
				return nil
			})
			c.fabric.isolate(2, false)
			time.Sleep(5 * time.Second)
			if reached = steps.Load() >= step; l.Failure() != nil || steps.Load() == 0 {
				t.Fatalf("step %d of %d: %v", step, steps.Load(), l.Failure())
			}
			c.same(1, 2, c.put(10))
		})
	}
}

// Raft panics if it cannot read an entry. That must end only the member, and not a program that embeds it.
func TestUnreadableRaftLogFailsTheMember(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		d := c.useSlowDisk(1)
		defer d.Close()
		defer c.close(1)
		c.found(1)
		c.addLearner(c.put(10))
		c.close(2)
		for range 3 {
			c.put(600_000) // more than the Raft log caches
		}
		d.OnRead(func(string) error { return syscall.EIO })
		defer d.OnRead(nil)
		c.open(2)
		time.Sleep(5 * time.Second)
		if err := c.log(1).Failure(); !errors.Is(err, syscall.EIO) || !strings.Contains(err.Error(), "read the Raft log") {
			t.Errorf("got %v, want the error of the read", err)
		}
	})
}
