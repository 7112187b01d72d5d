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

	whole *Budget // the budget of which this one is a part, or nil

	mu      *sync.Mutex // the same for a budget and its parts
	total   account
	beside  *Room              // the oversized room that others do not wait for (BU2), or nil; total includes it
	turns   []*share           // the shares with waiting rooms, in the order of their turns
	shares  map[string]*share  // the shares of relays, by connection
	relays  map[string]*Client // by token
	unasked int64              // Stats.Unasked
	waiting int
	waits   uint64
	cutOffs uint64

	// These fields are for a budget that has parts. Its total, and its statistics, include theirs.
	parts []*Budget // the parts with waiting rooms, in the order of their turns
	huge  int       // the admitted rooms of parts that are larger than this budget
	full  bool      // the room of a part waits for this budget
}

// account counts the rooms in the whole budget, or in a share of it.
type account struct {
	used int64
	// admitted counts the rooms that have had their turn. Rooms that never wait are left out, or a stream of them could starve a
	// room that must be alone.
	admitted int
}

func (a account) fits(size, limit int64) bool { return a.admitted == 0 || a.used+size <= limit }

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
	return &Budget{opts: o, mu: new(sync.Mutex), shares: map[string]*share{}, relays: map[string]*Client{}}
}

// Stats describes a Budget.
type Stats struct {
	// Bytes is the size of the budget. Used may exceed it (BU2, BU4).
	Bytes, Used int64
	// Unasked is the part of Used for which no call has waited its turn. It does not include that of the budget's parts.
	Unasked int64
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
	return Stats{Bytes: b.opts.Bytes, Used: b.total.used, Unasked: b.unasked, Waiting: b.waiting, Waits: b.waits, CutOffs: b.cutOffs}
}

// enqueue makes r wait for its turn. b.mu must be held, as for the other methods below.
func (b *Budget) enqueue(r *Room) {
	s := r.client.share
	if len(s.queue) == 0 {
		b.turns = append(b.turns, s)
	}
	s.queue = append(s.queue, r)
	r.waiting = true
	if b.whole != nil && b.waiting == 0 {
		b.whole.parts = append(b.whole.parts, b)
	}
	b.count(func(b *Budget) { b.waiting++ })
}

// dequeue ends the wait of r.
func (b *Budget) dequeue(r *Room) {
	s := r.client.share
	if s.queue = remove(s.queue, r); len(s.queue) == 0 {
		b.turns = remove(b.turns, s)
	}
	r.waiting = false
	b.count(func(b *Budget) { b.waiting-- })
	if b.whole != nil && b.waiting == 0 {
		b.whole.parts = remove(b.whole.parts, b)
	}
	close(r.ready)
}

// dispatch admits the waiting rooms that fit (BU2, BU3).
func (b *Budget) dispatch() {
	if b.whole != nil {
		b = b.whole
	}
	for r := b.next(); r != nil; r = b.next() {
		b.serve(r)
	}
	b.dispatchParts()
}

// next returns the room whose turn it is, if that fits. Otherwise it returns nil.
func (b *Budget) next() *Room {
	for _, s := range b.turns {
		switch r := s.queue[0]; {
		case !s.fits(r.asked, b.opts.Bytes/2):
		case r.asked > b.opts.Bytes:
			if b.beside == nil && !(b.isHuge(r) && b.whole.huge >= maxHuge) {
				return r
			}
		case b.within().fits(r.asked, b.opts.Bytes):
			return r
		default:
			return nil
		}
	}
	return nil
}

// within returns the account of all rooms but the one beside the budget.
func (b *Budget) within() account {
	if b.beside == nil {
		return b.total
	}
	return account{b.total.used - b.beside.taken, b.total.admitted - 1}
}

// serve admits r, and moves its connection to the end of the line.
func (b *Budget) serve(r *Room) {
	r.admit()
	if s := r.client.share; len(s.queue) > 0 {
		b.turns = append(remove(b.turns, s), s)
	}
}

func remove[T comparable](list []T, one T) []T {
	i := slices.Index(list, one)
	return slices.Delete(list, i, i+1)
}
