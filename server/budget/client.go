package budget

import (
	"context"
	"crypto/rand"
	"io"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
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

// check cuts off a client that has stalled.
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

// Credentials wraps c, so that each connection of a gRPC server is a Client. It returns c if b is nil.
func (b *Budget) Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	if b == nil {
		return c
	}
	return clientCredentials{c, b}
}

type clientCredentials struct {
	credentials.TransportCredentials
	budget *Budget
}

func (c clientCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	inner, auth, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return inner, auth, err
	}
	// gRPC cannot reset one stream whose handler has returned, so the whole connection must go. The deadline ends a blocked write.
	cut := func() {
		_ = inner.SetDeadline(time.Now())
		inner.Close()
	}
	client := &Client{budget: c.budget, share: new(share), remote: inner.RemoteAddr().String(), weight: 1, cut: cut}
	return conn{inner, client}, auth, nil
}

func (c clientCredentials) Clone() credentials.TransportCredentials {
	return clientCredentials{c.TransportCredentials.Clone(), c.budget}
}

type conn struct {
	net.Conn
	client *Client
}

// address carries a Client from its connection to the contexts of its calls. A stats.Handler could do that too, but gRPC would
// then allocate several events for every call.
type address struct {
	net.Addr
	client *Client
}

func (c conn) LocalAddr() net.Addr { return address{c.Conn.LocalAddr(), c.client} }

func (c conn) Close() error {
	defer c.client.Close()
	return c.Conn.Close()
}

// ClientOf returns the receiver of a gRPC call's answer. That is the relay that the call names, or else its connection. ClientOf
// returns nil if the connection has not passed through b.Credentials.
func (b *Budget) ClientOf(ctx context.Context) *Client {
	if tokens := metadata.ValueFromIncomingContext(ctx, RelayKey); len(tokens) > 0 {
		b.mu.Lock()
		relay := b.relays[tokens[0]]
		b.mu.Unlock()
		if relay != nil {
			return relay
		}
	}
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.LocalAddr.(address); ok {
			return a.client
		}
	}
	return nil
}

// gRPC queues a message, and frees each of its buffers once it is written. So Hold learns from the calls of Free what is left. gRPC
// also frees the buffers if it refuses the message, or if the stream is reset or passes its deadline. It never calls Free in two cases:
//
//  1. The connection ends while the message is being written. Client.Close frees that room.
//  2. The stream is reset just before the message is queued. piece.Free detects that.
//
// gRPC frees a message as soon as it has compressed it, and queues the copy. So a message that is held must not be compressed.

// Hold keeps the room for an encoded message until gRPC has written or dropped it. It takes ownership of data. The caller must pass
// the result to gRPC, on the stream whose context is ctx.
func (r *Room) Hold(ctx context.Context, data mem.BufferSlice) mem.BufferSlice {
	size := int64(data.Len())
	if r.client.token != "" {
		// The relay reads the message at once. It then needs the room for its own copies.
		r.update(func() { r.relayed += size * r.client.weight })
		return data
	}
	m := &message{room: r, ended: ctx.Err, unsent: size}
	r.update(func() { r.unsent += size })
	out := make(mem.BufferSlice, 0, int(size/step)+len(data))
	for _, whole := range data {
		n := whole.Len()
		pieces := make([]piece, (n+step-1)/step)
		for i := range pieces {
			p := &pieces[i]
			p.Buffer, p.message = whole.Slice(i*step, min((i+1)*step, n)), m
			if i == len(pieces)-1 {
				p.frees = int64(n)
			}
			p.refs.Store(1)
			out = append(out, p)
		}
		whole.Free()
	}
	return out
}

// message is the state that the pieces of one call of Hold share.
type message struct {
	room   *Room
	ended  func() error // the Err method of the stream's context
	queued atomic.Bool  // Free has been called on a piece, so gRPC has queued or refused the message
	unsent int64        // guarded by Budget.mu
}

// release frees the room of up to n bytes.
func (m *message) release(n int64) {
	m.room.update(func() {
		n = min(n, m.unsent)
		m.unsent -= n
		m.room.unsent -= n
	})
}

// piece is one step of a buffer. It counts gRPC's references itself, and has one reference to the buffer.
type piece struct {
	mem.Buffer
	message *message
	refs    atomic.Int32
	// frees is the size of the whole buffer in its last piece, and 0 in the others. The memory is in use until the last piece is freed.
	frees int64
}

// Ref implements mem.Buffer.
func (p *piece) Ref() { p.refs.Add(1) }

// Free implements mem.Buffer.
func (p *piece) Free() {
	m := p.message
	// The first Free comes before the call finishes, because SendMsg frees its own reference. If the stream has ended by then, it
	// was reset, and gRPC may drop the message without Free. A later reset finds the message in the queue, and frees it.
	if m.queued.CompareAndSwap(false, true) && m.ended() != nil {
		m.release(1 << 62)
	}
	if p.refs.Add(-1) != 0 {
		return
	}
	p.Buffer.Free()
	p.Buffer = nil // the other pieces would keep the memory alive
	m.room.client.progress.Add(1)
	if p.frees > 0 {
		m.release(p.frees)
	}
}

// RelayKey is the key of the gRPC metadata by which a call names its relay.
const RelayKey = "keelson-relay"

// relayWeight accounts for a relay's copies of an answer: the decoded message, and the larger JSON text.
const relayWeight = 3

// Relay returns a Client for one HTTP request that this process answers by a gRPC call to itself. The call must carry the token
// under RelayKey. Its room then stays until the Client is closed. Relays with the same remote address count as one connection. cut
// must make a blocked write of the answer fail.
func (b *Budget) Relay(remote string, cut func()) (c *Client, token string) {
	c = &Client{budget: b, remote: remote, weight: relayWeight, token: rand.Text(), cut: cut}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.shares[remote] == nil {
		b.shares[remote] = new(share)
	}
	c.share = b.shares[remote]
	c.share.relays++
	b.relays[c.token] = c
	return c, c.token
}

// forget removes a closed relay. b.mu must be held.
func (b *Budget) forget(c *Client) {
	delete(b.relays, c.token)
	if c.share.relays--; c.share.relays == 0 {
		delete(b.shares, c.remote)
	}
}

// Write writes a relay's answer to w in steps, so that a slow reader is told from one that has stalled.
func (c *Client) Write(w io.Writer, p []byte) (written int, err error) {
	c.writing.Store(true)
	defer c.writing.Store(false)
	for {
		n, err := w.Write(p[written:min(written+step, len(p))])
		if written += n; err != nil || written == len(p) {
			return written, err
		}
		c.progress.Add(1)
	}
}
