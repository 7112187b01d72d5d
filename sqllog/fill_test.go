package sqllog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// filler makes a log a drivers.Filler. If it fails, it leaves garbage in the slots.
type filler struct {
	drivers.Log
	fails  bool
	filled int
}

func (f *filler) Fill(ctx context.Context, positions []int64, slots [][]byte) bool {
	values := make([][]byte, len(positions))
	err := f.Values(ctx, positions, values)
	for i := range slots {
		if copy(slots[i], values[i]); f.fails {
			clear(slots[i])
		}
	}
	f.filled += len(slots)
	return err == nil && !f.fails
}

// A large range goes from the log straight into the slots, and leaves the cache alone. A small one goes through the cache.
func TestRangeInto(t *testing.T) {
	log := new(filler)
	s := start(t, memory.NewDatabase(), func(o *Options) { log.Log, o.Log, o.CacheBytes = o.Log, log, 64<<10 })
	value := func(i int) string { return strings.Repeat(fmt.Sprint(i%10), i%4*100) }
	for i := range 50 {
		s.must(put(fmt.Sprintf("k%02d", i), value(i)))
	}
	for position := range s.Index().End.Position {
		if position%5 != 0 {
			s.cache.drop(position)
		}
	}
	read := func(limit int64) (filled int) {
		var slots [][]byte
		before := log.filled
		err := s.RangeInto(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: limit}, func(sel *mvcc.Selection) [][]byte {
			slots = sel.Slots()
			sel.LayOut(make([]byte, 0, 1<<20), 0, slots)
			return slots
		})
		if err != nil || len(slots) != int(limit) {
			t.Fatalf("got %d values, %v", len(slots), err)
		}
		for i, slot := range slots {
			if string(slot) != value(i) {
				t.Errorf("key %d has %q", i, slot)
			}
		}
		return log.filled - before
	}
	large, again, small, later := read(50), read(50), read(4), read(50)
	if large == 0 || again != large || small != 0 || later >= large {
		t.Errorf("the log has filled %d, %d, %d and %d slots", large, again, small, later)
	}
	_ = s.readFailed(t.Context(), errors.New("the disk is away"))
	if s.Failure() == nil {
		t.Fatal("a failed read is not reported")
	}
	if read(50); s.Failure() != nil {
		t.Errorf("after a successful read, the store still reports: %v", s.Failure())
	}
	if log.fails = true; read(50) == 0 {
		t.Error("the log was not asked")
	}
}

// A full cache lets most reads pass, but takes a value that is read again and again.
func TestFullCacheAdmitsSome(t *testing.T) {
	const size, reads = 64 << 10, 1000
	c := NewCache(size).share()
	admitted := func() (n int) {
		for range reads {
			if c.admits(1) {
				n++
			}
		}
		return n
	}
	empty := admitted()
	for position := range int64(size / entryOverhead) {
		c.put(position, []byte("v"))
	}
	if full := admitted(); empty != reads || full == 0 || full > reads/2 {
		t.Errorf("of %d reads, an empty cache admits %d, and a full one %d", reads, empty, full)
	}
}
