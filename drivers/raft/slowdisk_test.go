package raft

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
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
	synctest.Test(t, func(t *testing.T) {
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
	synctest.Test(t, func(t *testing.T) {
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
