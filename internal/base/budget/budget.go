package budget

import (
	"log/slog"
	"slices"
	"sync"
	"time"
)

// Options configures a Budget.
type Options struct {
	// Bytes is the size of the budget. It must be positive.
	Bytes int64
	// Patience is how long a client may take nothing while other calls wait for room. If none waits, the client has idleFactor times
	// as long. Default: 10 s.
	Patience time.Duration
	// Logger records the clients that are cut off. It is required.
	Logger *slog.Logger
}

// Budget is the room for answers. Several servers may share one.
type Budget struct {
	opts Options

	mu      sync.Mutex
	total   account
	turns   []*share           // the shares with waiting rooms, in the order of their turns
	shares  map[string]*share  // the shares of relays, by connection
	relays  map[string]*Client // by token
	waiting int
	waits   uint64
	cutOffs uint64
}

// account counts the rooms in the whole budget, or in a share of it.
type account struct {
	used int64
	// admitted counts the rooms that have had their turn. Rooms that never wait are left out, or a stream of them could starve a
	// room that must be alone.
	admitted int
}

func (a *account) fits(size, limit int64) bool { return a.admitted == 0 || a.used+size <= limit }

// share is one connection's part of the budget.
type share struct {
	account
	queue  []*Room // the waiting rooms, oldest first
	relays int     // the relays that use this share
}

// New returns an empty budget.
func New(o Options) *Budget {
	if o.Patience == 0 {
		o.Patience = 10 * time.Second
	}
	return &Budget{opts: o, shares: map[string]*share{}, relays: map[string]*Client{}}
}

// Stats describes a Budget.
type Stats struct {
	// Bytes is the size of the budget. Used may exceed it (B2, B4).
	Bytes, Used int64
	// Waiting is the number of calls that wait now.
	Waiting int
	// Waits and CutOffs are the totals of calls that had to wait, and of clients that were cut off.
	Waits, CutOffs uint64
}

// Stats returns the current figures. They are all 0 if b is nil.
func (b *Budget) Stats() Stats {
	if b == nil {
		return Stats{}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return Stats{Bytes: b.opts.Bytes, Used: b.total.used, Waiting: b.waiting, Waits: b.waits, CutOffs: b.cutOffs}
}

// enqueue makes r wait for its turn. b.mu must be held, as for the other methods below.
func (b *Budget) enqueue(r *Room) {
	s := r.client.share
	if len(s.queue) == 0 {
		b.turns = append(b.turns, s)
	}
	s.queue = append(s.queue, r)
	r.waiting = true
	b.waiting++
}

// dequeue ends the wait of r.
func (b *Budget) dequeue(r *Room) {
	s := r.client.share
	if s.queue = remove(s.queue, r); len(s.queue) == 0 {
		b.turns = remove(b.turns, s)
	}
	r.waiting = false
	b.waiting--
	close(r.ready)
}

// dispatch admits the waiting rooms that fit (B2, B3).
func (b *Budget) dispatch() {
	for i := 0; i < len(b.turns); {
		s := b.turns[i]
		r := s.queue[0]
		if !s.fits(r.asked, b.opts.Bytes/2) {
			i++
			continue
		}
		if !b.total.fits(r.asked, b.opts.Bytes) {
			return
		}
		r.admit()
		if len(s.queue) > 0 {
			b.turns = append(remove(b.turns, s), s)
		}
	}
}

func remove[T comparable](list []T, one T) []T {
	i := slices.Index(list, one)
	return slices.Delete(list, i, i+1)
}
