package budget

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

// settle records the room's size in the accounts (BU1). Budget.mu must be held.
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
