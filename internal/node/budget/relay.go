package budget

import (
	"crypto/rand"
	"io"
)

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
