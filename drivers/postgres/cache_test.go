package postgres

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
)

// The caller of Follow may change a batch, without effect on the cache.
func TestFollowCopiesCachedBatches(t *testing.T) {
	slow.Test(t)
	o := place(t)
	reader := open(t, o)
	put(t, open(t, o), 1)
	end(t, reader) // fills the cache
	if b, _, _ := reader.cache.next(drivers.End{}); b == nil {
		t.Fatal("the batch is not cached")
	}
	enough := errors.New("enough")
	for range 2 {
		err := reader.Follow(t.Context(), drivers.End{}, func(b *drivers.Batch) error {
			e := &b.Entries[0]
			if b.ID != (drivers.BatchID{1}) || e.Kind != 1 || e.Meta[0] != 1 || string(e.Value) != "v" {
				t.Errorf("got the batch %+v, want it as it was appended", b)
			}
			b.ID[0], e.Kind, e.Meta[0], e.Value[0] = 9, 9, 9, 9
			return enough
		})
		if !errors.Is(err, enough) {
			t.Fatal(err)
		}
	}
}

// A follower may still wait with the end from before this log's own appends. A failover can bring the log back to just that end.
func TestMovedAfterOwnAppendsAreLost(t *testing.T) {
	before := drivers.End{Position: 2, Batch: drivers.BatchID{2}}
	s := tailCache{changed: make(chan struct{})}
	s.committed(drivers.End{Position: 3, Batch: drivers.BatchID{3}})
	if moved, _ := s.moved(before); moved {
		t.Error("an own append counts as a move")
	}
	s.update(&headQuery{version: s.version, bounds: drivers.Bounds{End: before}}, nil)
	if moved, _ := s.moved(before); !moved {
		t.Error("the loss does not count as a move")
	}
}

// A failover replaces a cached batch. A notification overtakes the query that shows this.
func TestStaleQueryDropsReplacedBatch(t *testing.T) {
	s := tailCache{changed: make(chan struct{})}
	endsWith := func(id byte) drivers.Bounds {
		return drivers.Bounds{End: drivers.End{Position: 1, Batch: drivers.BatchID{id}}}
	}
	lost := &drivers.Batch{ID: drivers.BatchID{1}, Entries: []drivers.Entry{{Position: 1}}}
	s.update(&headQuery{bounds: endsWith(1), entries: true, follows: true}, []*drivers.Batch{lost})
	if b, _, _ := s.next(drivers.End{}); b != lost {
		t.Fatal("the batch is not cached")
	}
	q := &headQuery{bounds: endsWith(2)}
	q.known, q.version = s.snapshot()
	s.signal(drivers.End{Position: 2, Batch: drivers.BatchID{3}})
	s.update(q, nil)
	if b, _, news := s.next(drivers.End{}); b != nil || !news {
		t.Errorf("got the batch %v and news %v, want a query of the database", b, news)
	}
}
