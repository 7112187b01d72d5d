package host

import (
	"context"
	"runtime/metrics"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	memoryCheck = 200 * time.Millisecond
	// The memory is tight when the heap has a quarter of it after a garbage collection, or half of it at any time. The collector lets the
	// heap double, and SQLite needs some too.
	livePart, usedPart = 4, 2
	// overdraft is how many times its room a store may hold while the memory is tight. Calls that were admitted can go beyond the room.
	overdraft = 2
)

// guardMemory runs until ctx ends. While the memory is tight, it closes the connections of each store whose clients hold too much of it.
// Otherwise one store's large requests or unread responses could get the whole host killed.
func (h *Host) guardMemory(ctx context.Context) {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}, {Name: "/memory/classes/heap/stacks:bytes"}}
	for wait.Sleep(ctx, memoryCheck) {
		metrics.Read(samples)
		live := int64(samples[0].Value.Uint64())
		used := int64(samples[1].Value.Uint64())
		stacks := int64(samples[2].Value.Uint64())
		if live+stacks > h.hosting.Memory/livePart || used+stacks > h.hosting.Memory/usedPart {
			h.checkStores()
		}
	}
}

// checkStores looks at each store in a goroutine of its own, because a store that has panicked may hold its locks for ever.
func (h *Host) checkStores() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, t := range h.tenants {
		if t.isLoaded() && !t.stopping && len(t.conns) > 0 && !t.checkingMemory {
			t.checkingMemory = true
			go h.hangUpIfOverRoom(t)
		}
	}
}

func (h *Host) hangUpIfOverRoom(t *tenant) {
	held := t.hosted.Store().ClientBytes()
	h.mu.Lock()
	defer h.mu.Unlock()
	t.checkingMemory = false
	if held <= overdraft*h.hosting.Room || len(t.conns) == 0 {
		return
	}
	for c := range t.conns {
		c.hangUp()
	}
	h.logger.Warn("the host's memory is tight, and this store's clients hold too much of it; their connections are closed",
		"store", t.entry.Name, "bytes", held, "connections", len(t.conns))
}
