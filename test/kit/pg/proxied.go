package pg

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync"
	"time"
)

// Messages of the Postgres protocol, version 3. A message begins with a type byte (a letter) and a four-byte length.
// The length counts its own four bytes. The client's first message has no type byte.
const (
	msgQuery        = 'Q'
	msgParse        = 'P'
	msgBind         = 'B'
	msgSync         = 'S'
	msgFunctionCall = 'F'
	msgReady        = 'Z' // from the server: the answer to a Query, Sync or FunctionCall is complete

	askTLS      = 80877103 // a client that asks for TLS sends this instead of the protocol version
	askGSS      = 80877104
	longestMsg  = 1 << 30
	queueLength = 1024 // limit of queued messages in each direction
)

var errMessage = errors.New("not a message of Postgres")

// proxied is one connection through a Proxy. Each direction has a reading and a writing goroutine.
type proxied struct {
	proxy          *Proxy
	client, server net.Conn
	// ctx is canceled when the connection ends. It is stored here so that other goroutines can cancel it by calling proxied.cut.
	ctx    context.Context
	cancel context.CancelFunc
	abort  sync.Once

	// statements holds the text of each prepared statement, by name. Only readClient's goroutine uses this map.
	statements map[string][]byte

	mu      sync.Mutex
	asked   int      // number of answers that the client has requested, including the answer to its startup message
	passed  int      // number of answers that were forwarded to the client
	cutting *trigger // the scheduled cut, or nil
	dropAt  int      // sequence number of the answer that the scheduled cut drops; the first answer is 1
}

// message is one message of the Postgres protocol.
type message struct {
	kind byte // the type byte, or 0 for the first message of a client
	raw  []byte
	due  time.Time
}

// body returns the bytes after the type byte and the length.
func (m message) body() []byte {
	if m.kind == 0 {
		return m.raw[4:]
	}
	return m.raw[5:]
}

func newProxied(p *Proxy, client net.Conn) *proxied {
	ctx, cancel := context.WithCancel(context.Background())
	return &proxied{proxy: p, client: client, ctx: ctx, cancel: cancel, statements: map[string][]byte{}, asked: 1}
}

// overlaps reports whether the client is waiting for several answers.
func (c *proxied) overlaps() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.asked-c.passed > 1
}

// cut resets the connections to the client and the server. It also cancels a dial that is in progress.
func (c *proxied) cut() { c.end(true) }

// end closes the connections to the client and the server, with a TCP reset or gracefully. Only the first call has an effect.
func (c *proxied) end(reset bool) {
	c.abort.Do(func() {
		c.cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, conn := range []net.Conn{c.client, c.server} {
			if conn == nil {
				continue
			}
			if tcp, ok := conn.(*net.TCPConn); ok && reset {
				_ = tcp.SetLinger(0) // makes Close send a reset; an error means that this side is already gone
			}
			_ = conn.Close()
		}
	})
}

// serve connects to the server and forwards messages. When the client or the server disconnects, serve closes both connections.
func (c *proxied) serve() {
	defer c.proxy.removeConn(c)
	defer c.end(false)
	server, err := c.proxy.dial(c.ctx)
	if err != nil {
		c.cut()
		return
	}
	c.mu.Lock()
	c.server = server
	c.mu.Unlock()
	if c.ctx.Err() != nil { // c.end ran before c.server was set, so it did not close this connection
		_ = server.Close()
		return
	}
	var work sync.WaitGroup
	work.Go(func() { c.forward(server, c.readClient) })
	c.forward(c.client, c.readServer)
	work.Wait()
}

// forward relays messages in one direction, until reading or writing fails. The callback reads and queues the messages.
// While Proxy.BlackHole is in effect, forward delays both the data and the closing of the connection.
func (c *proxied) forward(to net.Conn, read func(queue chan<- message) error) {
	queue := make(chan message, queueLength)
	var reading sync.WaitGroup
	reading.Go(func() {
		defer close(queue)
		_ = read(queue) // ignore the error: the connection is closed in the same way after any error
	})
	if c.write(to, queue) == nil {
		_ = c.proxy.awaitGate(c.ctx) // fails only if the connection has already ended
	}
	c.end(false)
	for range queue { // drain the queue, so that the reader does not block
	}
	reading.Wait()
}

// write sends each queued message, but not before the time in message.due. Messages that are already due are sent in one batch.
func (c *proxied) write(to net.Conn, queue <-chan message) error {
	w := bufio.NewWriter(to)
	for m := range queue {
		if wait := time.Until(m.due); wait > 0 {
			if err := w.Flush(); err != nil {
				return err
			}
			select {
			case <-time.After(wait):
			case <-c.ctx.Done():
				return c.ctx.Err()
			}
		}
		if err := c.proxy.awaitGate(c.ctx); err != nil {
			return err
		}
		if _, err := w.Write(m.raw); err != nil {
			return err
		}
		if to == c.client && m.kind == msgReady {
			c.mu.Lock()
			c.passed++
			c.mu.Unlock()
		}
		if len(queue) > 0 {
			continue
		}
		if err := w.Flush(); err != nil {
			return err
		}
	}
	return nil
}

// readClient reads and queues the client's messages. If a message matches the pattern that was given to Proxy.CutAt, readClient cuts the
// connection at once (BeforeRequest) or schedules the cut (BeforeAnswer).
func (c *proxied) readClient(queue chan<- message) error {
	r := bufio.NewReader(c.client)
	if err := c.readGreeting(r, queue); err != nil {
		return err
	}
	for {
		m, err := readMessage(r)
		if err != nil {
			return err
		}
		text := c.executed(m)
		if t := c.proxy.claimTrigger(func(t *trigger) bool { return matches(t, text, m) }); t != nil {
			if t.when == BeforeRequest {
				c.cut()
				close(t.fired)
				return nil
			}
			c.mu.Lock()
			c.cutting, c.dropAt = t, c.asked+1
			c.mu.Unlock()
		}
		if m.kind == msgQuery || m.kind == msgSync || m.kind == msgFunctionCall {
			c.mu.Lock()
			c.asked++
			c.mu.Unlock()
		}
		m.due = c.proxy.due()
		queue <- m
	}
}

// readGreeting declines requests for encryption, then reads the startup message. That message has no type byte.
func (c *proxied) readGreeting(r *bufio.Reader, queue chan<- message) error {
	for {
		m, err := readBody(r, nil)
		if err != nil {
			return err
		}
		if len(m.body()) < 4 {
			return errMessage
		}
		if code := binary.BigEndian.Uint32(m.body()); code != askTLS && code != askGSS {
			m.due = c.proxy.due()
			queue <- m
			return nil
		}
		if _, err := c.client.Write([]byte{'N'}); err != nil {
			return err
		}
	}
}

// executed returns the text of the statement that m executes, or nil. If m prepares a statement, its text is saved in c.statements.
func (c *proxied) executed(m message) []byte {
	switch m.kind {
	case msgQuery:
		return m.body()
	case msgParse: // the body has the statement's name, its text and the argument types
		name, rest, _ := bytes.Cut(m.body(), []byte{0})
		text, _, _ := bytes.Cut(rest, []byte{0})
		c.statements[string(name)] = text
	case msgBind: // the body has the portal, the statement's name and the arguments
		_, rest, _ := bytes.Cut(m.body(), []byte{0})
		name, _, _ := bytes.Cut(rest, []byte{0})
		return c.statements[string(name)]
	}
	return nil
}

// matches reports whether m executes a statement whose text or arguments contain the trigger's pattern. The match ignores case.
func matches(t *trigger, text []byte, m message) bool {
	if m.kind != msgQuery && m.kind != msgBind {
		return false
	}
	pattern := bytes.ToLower(t.pattern)
	return bytes.Contains(bytes.ToLower(text), pattern) || bytes.Contains(bytes.ToLower(m.body()), pattern)
}

// readServer reads and queues the server's messages. If a cut is scheduled, readServer discards the answer whose number is c.dropAt.
// It cuts the connection when the server has finished that answer.
func (c *proxied) readServer(queue chan<- message) error {
	r := bufio.NewReader(c.server)
	for answered := 0; ; {
		m, err := readMessage(r)
		c.mu.Lock()
		cutting, dropping := c.cutting, answered+1 == c.dropAt
		c.mu.Unlock()
		if m.kind == msgReady {
			answered++
		}
		if cutting != nil && dropping && (err != nil || m.kind == msgReady) {
			c.cut()
			close(cutting.fired)
			return nil
		}
		if err != nil {
			return err
		}
		if cutting == nil || !dropping {
			m.due = c.proxy.due()
			queue <- m
		}
	}
}

func readMessage(r *bufio.Reader) (message, error) {
	kind, err := r.ReadByte()
	if err != nil {
		return message{}, err
	}
	m, err := readBody(r, []byte{kind})
	m.kind = kind
	return m, err
}

// readBody reads a message's length and body. The caller passes the type byte that it has already read, if there is one.
func readBody(r *bufio.Reader, letter []byte) (message, error) {
	var length [4]byte
	if _, err := io.ReadFull(r, length[:]); err != nil {
		return message{}, err
	}
	n := binary.BigEndian.Uint32(length[:])
	if n < 4 || n > longestMsg {
		return message{}, errMessage
	}
	raw := make([]byte, len(letter)+int(n))
	copy(raw, letter)
	copy(raw[len(letter):], length[:])
	_, err := io.ReadFull(r, raw[len(letter)+4:])
	return message{raw: raw}, err
}
