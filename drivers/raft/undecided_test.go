package raft

import (
	"context"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A member that is killed right after a write may have its batch without knowing of the commit. So a batch that the log lacks after
// Open must be undecided, and no other batch may be.
func TestUndecided(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.put(10)
		end := c.put(10)
		leader, _ := c.leader(0)
		for id := range c.stop {
			c.fabric.isolate(id, true)
		}
		c.kill(leader)
		o := c.options(leader)
		o.Database.ReadOnly = true
		l, err := Open(context.Background(), o)
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		undecided := func() (ids []drivers.BatchID) {
			if err := l.Undecided(func(b *drivers.Batch) { ids = append(ids, b.ID) }); err != nil {
				t.Fatal(err)
			}
			return ids
		}
		if got := undecided(); slices.Contains(got, end.Batch) == (l.Known().End == end) {
			t.Errorf("the log ends at %v, and %v are undecided; the last write is %v", l.Known().End, got, end)
		}
		l.known.last = firstEntry // as if no commit had reached the disk
		if saved, _ := l.db.LastMark(); slices.Contains(undecided(), end.Batch) == (saved == end) {
			t.Errorf("the database ends at %v, and %v are undecided; the last write is %v", saved, undecided(), end)
		}
	})
}
