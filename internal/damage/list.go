package damage

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// MaxListed bounds a List. A full list ignores further entries.
const MaxListed = 4096

// List holds the log positions that are known to be damaged. It is safe for concurrent use.
type List struct {
	mu      sync.Mutex
	entries map[int64]Value // the zero Value stands for an entry without a known key
	found   int64
	added   chan struct{}
}

// NewList returns an empty list.
func NewList() *List { return &List{entries: make(map[int64]Value), added: make(chan struct{}, 1)} }

// Add lists a position, and reports whether it was added. The result is false if the position is listed already, or the list is full.
func (l *List) Add(position int64, v Value) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	old, listed := l.entries[position]
	if listed && old == (Value{}) {
		l.entries[position] = v
	}
	if listed || len(l.entries) == MaxListed {
		return false
	}
	l.entries[position] = v
	l.found++
	wait.Nudge(l.added)
	return true
}

// Added returns a channel that gets a signal after an Add. It has one receiver.
func (l *List) Added() <-chan struct{} { return l.added }

// Get returns the name of a listed position.
func (l *List) Get(position int64) (v Value, listed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	v, listed = l.entries[position]
	return v, listed
}

// Remove takes a position off the list.
func (l *List) Remove(position int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.entries, position)
}

// Positions returns the listed positions in ascending order.
func (l *List) Positions() []int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Sorted(maps.Keys(l.entries))
}

// Counts returns how many positions are listed now, and how many were ever added.
func (l *List) Counts() (listed, found int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return int64(len(l.entries)), l.found
}

// Stats are a server's figures for metrics.
type Stats struct {
	// Damaged counts the entries that are known to be damaged now. Found and Healed are totals since the server started.
	Damaged, Found, Healed int64
	// Unchecked is the position up to which entries may lack checksums.
	Unchecked int64
	// Interval is the time between the patrol's rounds, or 0 if this server does not patrol.
	Interval time.Duration
	// LastRound is when the last complete round ended, in Unix seconds. It is 0 before the first one.
	LastRound int64
}
