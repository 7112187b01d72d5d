package listen

import (
	"bytes"

	"golang.org/x/net/http2"

	"github.com/keelson-io/keelson/server/listen/internal/h2"
)

// traffic is the protocol of a connection.
type traffic int

const (
	trafficHTTP1 traffic = iota
	trafficHTTP2
)

// sniff detects the protocol of a connection. The bytes that sniff reads are replayed later.
func sniff(c *conn) (traffic, error) {
	if found, err := hasPreface(c); err != nil || !found {
		return trafficHTTP1, err
	}
	return trafficHTTP2, h2.Greet(c.Conn, &recorder{conn: c, at: len(http2.ClientPreface)})
}

// hasPreface reports whether the connection starts with the HTTP/2 preface.
func hasPreface(c *conn) (bool, error) {
	preface := []byte(http2.ClientPreface)
	for len(c.replay) < len(preface) && bytes.HasPrefix(preface, c.replay) {
		if err := c.fill(); err != nil {
			return false, err
		}
	}
	return bytes.HasPrefix(c.replay, preface), nil
}

// recorder reads a connection's replay buffer without consuming it. The recorder extends the buffer as needed.
type recorder struct {
	conn *conn
	at   int
}

func (r *recorder) Read(p []byte) (int, error) {
	if r.at == len(r.conn.replay) {
		if err := r.conn.fill(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.conn.replay[r.at:])
	r.at += n
	return n, nil
}
