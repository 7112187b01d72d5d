package peer

import (
	"context"
	"sync"
)

// reports runs the callbacks of a Network on one goroutine. If the same event is queued several times, its callback runs once.
type reports struct {
	o    *NetworkOptions
	wake chan struct{}

	mu          sync.Mutex
	unreachable map[uint64]bool
	snapshots   map[uint64]bool
	removed     map[uint64]bool // peers that returned ErrRemoved
	lostData    map[uint64]bool // peers that returned ErrLostData
}

func newReports(o *NetworkOptions) *reports {
	return &reports{o: o, wake: make(chan struct{}, 1), unreachable: map[uint64]bool{}, snapshots: map[uint64]bool{}, removed: map[uint64]bool{}, lostData: map[uint64]bool{}}
}

func (r *reports) reportLoss(id uint64, l loss) {
	if l == (loss{}) {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if l.unreachable {
		r.unreachable[id] = true
	}
	if l.snapshot {
		r.snapshots[id] = true
	}
	r.signal()
}

func (r *reports) removedFrom(id uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.removed[id] = true
	r.signal()
}

func (r *reports) lostDataBy(id uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lostData[id] = true
	r.signal()
}

// signal wakes the goroutine in reports.run. r.mu must be held.
func (r *reports) signal() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

// run calls the callbacks until ctx ends.
func (r *reports) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.wake:
		}
		r.mu.Lock()
		unreachable, snapshots, removed, lostData := r.unreachable, r.snapshots, r.removed, r.lostData
		r.unreachable, r.snapshots, r.removed, r.lostData = map[uint64]bool{}, map[uint64]bool{}, map[uint64]bool{}, map[uint64]bool{}
		r.mu.Unlock()
		for id := range unreachable {
			r.o.Unreachable(id)
		}
		for id := range snapshots {
			r.o.SnapshotLost(id)
		}
		for id := range removed {
			r.o.Removed(id)
		}
		for id := range lostData {
			r.o.LostData(id)
		}
	}
}
