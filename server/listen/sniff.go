package listen

import (
	"bytes"
	"errors"
	"io"

	"golang.org/x/net/http2"
)

// traffic is the protocol of a connection.
type traffic int

const (
	trafficHTTP1 traffic = iota
	trafficHTTP2
)

// errNoGreeting means that a client of a gRPC server did not start with the HTTP/2 preface and SETTINGS.
var errNoGreeting = errors.New("neither the HTTP/2 preface nor SETTINGS")

// sniff detects the protocol of a connection. The bytes that sniff reads are replayed later.
//
// Some HTTP/2 clients wait for the server's SETTINGS after the preface, so sniff sends an empty SETTINGS frame.
// gRPC's transport sends its own SETTINGS later, which HTTP/2 allows.
//
// sniff also waits for the client's SETTINGS. Otherwise gRPC's transport would wait for them, and the gRPC server cannot stop during
// that wait.
func sniff(c *conn) (traffic, error) {
	if found, err := hasPreface(c); err != nil || !found {
		return trafficHTTP1, err
	}
	if _, err := c.Conn.Write(frameOf(http2.FrameSettings, 0, 0, nil)); err != nil {
		return trafficHTTP2, err
	}
	framer := http2.NewFramer(io.Discard, &recorder{conn: c, at: len(http2.ClientPreface)})
	framer.SetMaxReadFrameSize(maxFrame)
	frame, err := framer.ReadFrame()
	if _, ok := frame.(*http2.SettingsFrame); err == nil && !ok {
		err = errNoGreeting
	}
	return trafficHTTP2, err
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
