// Package budget bounds the memory of large answers, from before their values are read until their bytes are written.
//
// A call asks its Client for a Room, waits until the room is ready, builds its answer, and passes the bytes to Room.Hold. A Client
// stands for a gRPC connection (Budget.Credentials) or for an HTTP request that is relayed to gRPC (Budget.Relay).
//
//	room := b.ClientOf(ctx).Ask(size)
//	defer room.Done()
//	select {
//	case <-room.Ready():
//	case <-ctx.Done():
//		return ctx.Err()
//	}
//	return send(room.Hold(ctx, encode(read())))
//
// Invariants:
//
//   - A room takes the size that was asked for until Done is called. It takes at least the size of its unsent bytes.
//   - A waiting room is admitted if it fits into the budget, and into its connection's half of the budget. If no other admitted room
//     is in the budget, or in that half, the size does not matter there. A room that is larger than the budget goes beside it, one
//     at a time. So an answer of any size goes through, and its reader holds up only other such answers.
//   - Connections take turns, and the rooms of one connection are admitted in order. A room that waits for the budget holds back all
//     later ones, so it cannot starve. A room that waits for its connection's half, or to go beside the budget, holds back
//     only that connection.
//   - A call waits once, and holds no room while it waits. Bytes beyond the size that it asked for overdraw the budget. So admitted
//     calls never wait for each other.
//   - A client that has unsent bytes, and takes none of them, is cut off. That frees its rooms.
//   - Stores that share a budget each use a Part: a budget of a quarter of the size, in which the rules above hold. Parts take turns
//     as connections do. A part counts as at most its own size, so it takes four full parts to make a fifth wait.
//     At most two parts at a time have an answer that is larger than the whole budget.
//
// The package knows nothing of what is sent. Everything is safe for concurrent use. One mutex guards a Budget with all its clients and
// rooms. A call that asks for no room never takes that mutex.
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
	beside  *Room              // the oversized room that others do not wait for, or nil; total includes it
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
	// Bytes is the size of the budget. Used may exceed it, by an oversized answer or by one that is larger than its estimate.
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

// dispatch admits the waiting rooms that fit.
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

// Room is the part of a budget that one call takes.
type Room struct {
	client *Client
	ready  chan struct{}

	// Budget.mu guards these fields.
	asked    int64 // 0 after Done
	granted  int64 // what Ask was given; it stays after Done
	unsent   int64 // bytes that were passed to Hold, and are not yet written
	relayed  int64 // bytes that a relay keeps until it is closed
	taken    int64 // what the accounts have recorded for this room
	waiting  bool
	admitted bool // counted in account.admitted
	huge     bool // counted in Budget.huge
}

// Ask returns a room that may have to wait for its turn. The caller must call Done.
func (c *Client) Ask(size int64) *Room {
	b := c.budget
	r := &Room{client: c, ready: make(chan struct{}), asked: max(size, 1) * c.weight}
	r.granted = r.asked
	b.mu.Lock()
	defer b.mu.Unlock()
	b.enqueue(r)
	b.dispatch()
	if r.waiting {
		b.count(func(b *Budget) { b.waits++ })
	}
	return r
}

// Take returns a room at once, even if that overdraws the budget. The caller must call Done, and must not wait for Ready.
func (c *Client) Take(size int64) *Room {
	r := &Room{client: c, asked: size * c.weight}
	r.update(func() {})
	return r
}

// Ready returns a channel that is closed when the wait is over.
func (r *Room) Ready() <-chan struct{} { return r.ready }

// Force ends the wait, even if that overdraws the budget.
func (r *Room) Force() {
	r.update(func() {
		if r.waiting {
			r.admit()
		}
	})
}

// Done says that the call builds no more bytes. It ends the wait. The room stays until the bytes that it holds are written or dropped.
func (r *Room) Done() {
	r.update(func() {
		if r.waiting {
			r.client.budget.dequeue(r)
		}
		r.asked = 0
	})
}

// update runs change under the lock, and then brings the accounts and the waiting rooms up to date.
func (r *Room) update(change func()) {
	b := r.client.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	change()
	r.settle()
	b.dispatch()
}

// admit ends the wait, and takes the room. Budget.mu must be held.
func (r *Room) admit() {
	b := r.client.budget
	b.dequeue(r)
	r.admitted = true
	b.total.admitted++
	r.client.share.admitted++
	if r.asked > b.opts.Bytes && b.beside == nil {
		b.beside = r
	}
	if r.huge = b.isHuge(r); r.huge {
		b.whole.huge++
	}
	r.settle()
}

// settle records the room's size in the accounts. Budget.mu must be held.
func (r *Room) settle() {
	c := r.client
	size := r.asked
	if r.waiting {
		size = 0
	}
	if !c.closed {
		size = max(size, r.unsent, r.relayed)
	}
	leaves := r.admitted && size == 0
	if leaves && c.budget.beside == r {
		c.budget.beside = nil
	}
	if b := c.budget; b.whole != nil {
		b.whole.total.used += b.charge(b.total.used+size-r.taken) - b.charge(b.total.used)
		if leaves && r.huge {
			b.whole.huge--
		}
	}
	for _, a := range []*account{&c.budget.total, &c.share.account} {
		a.used += size - r.taken
		if leaves {
			a.admitted--
		}
	}
	c.budget.unasked += max(size-r.granted, 0) - max(r.taken-r.granted, 0)
	r.taken, r.admitted = size, r.admitted && !leaves
	c.record(r)
}

const (
	// parts is how many parts can be full at once.
	parts = 4
	// maxHuge is how many parts may each have a room that is larger than the whole budget.
	maxHuge = 2
)

// Part returns a budget for one of several stores that share b. It needs no closing. The result is nil if b is nil.
func (b *Budget) Part(logger *slog.Logger) *Budget {
	if b == nil {
		return nil
	}
	part := New(Options{Bytes: max(b.opts.Bytes/parts, 1), Patience: b.opts.Patience, Logger: logger})
	part.mu, part.whole = b.mu, b
	return part
}

// isHuge reports whether b is a part, and r is larger than the whole budget.
func (b *Budget) isHuge(r *Room) bool { return b.whole != nil && r.asked > b.whole.opts.Bytes }

// charge returns what a part takes of the whole budget, if its rooms have the given size.
func (b *Budget) charge(used int64) int64 { return min(used, b.opts.Bytes) }

// dispatchParts admits the waiting rooms of the parts that fit. b.mu must be held.
func (b *Budget) dispatchParts() {
	b.full = false
	for i := 0; i < len(b.parts); {
		part := b.parts[i]
		r := part.next()
		if r == nil {
			i++
			continue
		}
		if b.full = b.total.used+part.charge(part.total.used+r.asked)-part.charge(part.total.used) > b.opts.Bytes; b.full {
			return
		}
		part.serve(r)
		if part.waiting > 0 {
			b.parts = append(remove(b.parts, part), part)
		}
	}
}

// count applies a change of the statistics to b, and to the budget of which b is a part. b.mu must be held.
func (b *Budget) count(change func(*Budget)) {
	if change(b); b.whole != nil {
		change(b.whole)
	}
}

// wanted reports whether a call waits for room that b's clients hold. b.mu must be held.
func (b *Budget) wanted() bool { return b.waiting > 0 || b.whole != nil && b.whole.full }
