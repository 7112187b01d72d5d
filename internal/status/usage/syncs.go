package usage

import (
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// syncBounds are the upper bounds of the buckets, in microseconds. A longer sync counts for the last one.
var syncBounds = [...]int64{
	100, 200, 500, 1e3, 2e3, 3e3, 5e3, 7e3, 10e3, 15e3, 25e3, 50e3, 100e3, 250e3, 500e3, 1e6, 2e6, 5e6, 10e6, 60e6, 3600e6,
}

type syncCounts [len(syncBounds)]uint32

// syncs is a histogram of the recent syncs of the disk.
type syncs struct {
	mu     sync.Mutex
	recent *[periods]cell[syncCounts]
}

// Synced records the duration of a sync that made writes durable.
func (c *Counters) Synced(took time.Duration) {
	now, s := c.unixMS(), &c.syncs
	c.use(now)
	bucket, _ := slices.BinarySearch(syncBounds[:len(syncBounds)-1], took.Microseconds())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recent == nil {
		s.recent = new([periods]cell[syncCounts])
	}
	current(s.recent[:], now/periodMS)[bucket]++
}

func (s *syncs) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = nil
}

// report returns nil if the window has no sync.
func (s *syncs) report(w window) *usagepb.SyncTime {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recent == nil {
		return nil
	}
	var t usagepb.SyncTime
	var sums [len(syncBounds)]int64
	for period := range w.each(periodMS) {
		for i, n := range valueAt(s.recent[:], period) {
			sums[i] += int64(n)
			t.Count += int64(n)
		}
	}
	if t.Count == 0 {
		return nil
	}
	below := int64(0)
	for i, n := range sums {
		if below*2 < t.Count {
			t.MedianUs = syncBounds[i]
		}
		if below*100 < t.Count*99 {
			t.P99Us = syncBounds[i]
		}
		if n > 0 {
			t.MaxUs = syncBounds[i]
		}
		below += n
	}
	return &t
}
