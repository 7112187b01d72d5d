package budget

import (
	"sync/atomic"
	"time"
)

const (
	// checks is how often a client's progress is checked within Options.Patience. Counting checks, instead of reading the clock,
	// spares the clients of a server that was itself frozen for a while.
	checks = 10
	// idleFactor multiplies Options.Patience while no call waits for room.
	idleFactor = 6
	// step is the number of bytes that a client must take to show progress.
	step = 32 << 10
)

// Client is a receiver of answers.
type Client struct {
	budget *Budget
	share  *share
	remote string
	// weight is the memory that the client needs for each byte of an answer.
	weight int64
	// token is set for a relay.
	token string
	// cut makes the client's transport drop what it has not sent.
	cut func()

	progress atomic.Uint64 // rises with each step that was written
	writing  atomic.Bool   // a relay is writing its answer

	// Budget.mu guards these fields.
	rooms    map[*Room]struct{} // the rooms that take a part of the budget
	closed   bool
	watching bool   // a call of check is due
	seen     uint64 // progress at the last check
	due      bool   // the client had bytes to take at the last check
	stalled  int    // checks in a row without progress
}

// record brings c.rooms up to date for r, and watches a client that has rooms. Budget.mu must be held.
func (c *Client) record(r *Room) {
	if r.taken == 0 {
		delete(c.rooms, r)
		return
	}
	if c.rooms == nil {
		c.rooms = map[*Room]struct{}{}
	}
	c.rooms[r] = struct{}{}
	if !c.watching && !c.closed {
		c.watching = true
		time.AfterFunc(c.budget.opts.Patience/checks, c.check)
	}
}

// check cuts off a client that has stalled (BU5).
func (c *Client) check() {
	b := c.budget
	held, stalled := c.overdue()
	if stalled == 0 {
		return
	}
	b.opts.Logger.Warn("a client does not read its large responses, and is cut off", "remote", c.remote, "bytes", held, "stalled", stalled)
	c.cut()
	c.Close()
}

// overdue returns the client's part of the budget, and how long the client has stalled, if that is too long. Otherwise it returns
// zeros, and arranges the next check.
func (c *Client) overdue() (held int64, stalled time.Duration) {
	b := c.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	due := c.writing.Load()
	for r := range c.rooms {
		held += r.taken
		due = due || r.unsent > 0
	}
	if now := c.progress.Load(); now != c.seen || !due || !c.due {
		c.seen, c.due, c.stalled = now, due, 0
	} else {
		c.stalled++
	}
	interval := b.opts.Patience / checks
	switch {
	case c.closed || len(c.rooms) == 0:
		c.watching, c.due = false, false
	case c.stalled >= checks*idleFactor, c.stalled >= checks && b.wanted():
		b.count(func(b *Budget) { b.cutOffs++ })
		return held, time.Duration(c.stalled) * interval
	default:
		time.AfterFunc(interval, c.check)
	}
	return 0, 0
}

// Close says that the client has gone. It frees the room of all its unsent bytes. Running calls keep what they asked for until Done.
func (c *Client) Close() {
	b := c.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.closed {
		return
	}
	c.closed = true
	for r := range c.rooms {
		r.settle()
	}
	if c.token != "" {
		b.forget(c)
	}
	b.dispatch()
}
