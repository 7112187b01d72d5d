package peer

import (
	"context"
	"sync"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// event is a reason to call one of the callbacks in NetworkOptions. Queued events are reported in the order of the constants below.
type event int

const (
	eventUnreachable event = iota
	eventSnapshotLost
	eventRemoved
	eventLostData
	eventRefused
	eventCount
)

// reports runs the callbacks of a Network on one goroutine. If the same event is queued several times, its callback runs once.
type reports struct {
	callbacks [eventCount]func(id uint64) // an element may be nil
	wake      chan struct{}

	mu     sync.Mutex
	queued [eventCount]map[uint64]bool // the IDs of the members to report
}

func newReports(o *NetworkOptions) *reports {
	return &reports{wake: make(chan struct{}, 1), callbacks: [eventCount]func(uint64){
		eventUnreachable: o.Unreachable, eventSnapshotLost: o.SnapshotLost, eventRemoved: o.Removed, eventLostData: o.LostData,
		eventRefused: o.Refused,
	}}
}

// add queues an event about a member.
func (r *reports) add(e event, id uint64) {
	if r.callbacks[e] == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.queued[e] == nil {
		r.queued[e] = map[uint64]bool{}
	}
	r.queued[e][id] = true
	wait.Nudge(r.wake)
}

func (r *reports) reportLoss(id uint64, l loss) {
	if l.unreachable {
		r.add(eventUnreachable, id)
	}
	if l.snapshot {
		r.add(eventSnapshotLost, id)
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
		queued := r.queued
		clear(r.queued[:])
		r.mu.Unlock()
		for e, ids := range queued {
			for id := range ids {
				r.callbacks[e](id)
			}
		}
	}
}
