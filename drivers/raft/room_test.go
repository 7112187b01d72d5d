package raft

import (
	"os"
	"testing"
	"testing/synctest"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// A server that reaches its disk's reserve saves the database and cuts the Raft log, although another program is copying the directory.
func TestHoldGivesWayToFullDisk(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		d := simdisk.New(t.TempDir(), 1)
		defer d.Close()
		c.dirs[1] = d.Dir()
		c.found(1)
		defer c.close(1)
		c.put(10)
		l := c.log(1)
		f, err := os.Open(c.options(1).Database.Path)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		const held = 2 * segmentBytes // a single server cuts a Raft log of this size
		before, _ := l.saved()
		for range held>>20 + 1 {
			if err := l.Append(t.Context(), l.Known().End, newBatch(1, 1<<20)); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		saved, _ := l.saved()
		if size, err := l.wal.Size(); err != nil || size < held || saved != before {
			t.Fatalf("the copy holds nothing: saved up to %d, Raft log of %d bytes, error %v", saved.Position, size, err)
		}

		// The save still fits, but leaves less than the reserve, which is a third of the data.
		d.SetFree(held + 4<<20)
		end := c.put(10) // only a growing log measures its disk
		await.Until(t, "a save", func() bool {
			saved, _ := l.saved()
			return saved == end
		})
		await.Until(t, "a cut of the Raft log", func() bool {
			size, err := l.wal.Size()
			return err == nil && size < held
		})

		d.SetFree(simdisk.Plenty)
		await.Until(t, "the hold to resume", l.held)
	})
}
