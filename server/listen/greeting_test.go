package listen

import (
	"errors"
	"io"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/http2"
)

// TestStopBeforeGreeting checks that an incomplete greeting (the HTTP/2 preface plus SETTINGS) does not block the server's shutdown.
// The gRPC server would wait for the rest of the greeting, so such a connection must not reach that server.
func TestStopBeforeGreeting(t *testing.T) {
	for _, only := range []bool{true, false} {
		for _, said := range []string{"", "PRI *", http2.ClientPreface, http2.ClientPreface + "\x00\x00", http2.ClientPreface + "\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00"} {
			listeners := open(t, Options{}, "http://127.0.0.1:0")
			s := serve(t, listeners, func(o *ServerOptions) {
				o.FirstRequestTimeout = 20 * time.Millisecond
				if only {
					o.HTTP = nil
				}
			})
			conn, err := dialer(listeners[0])(t.Context(), "")
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			io.WriteString(conn, said)
			// The server closes the connection after the timeout.
			if _, err := io.Copy(io.Discard, conn); err != nil && !errors.Is(err, syscall.ECONNRESET) {
				t.Errorf("after sending %q: got error %v, want the server to close the connection", said, err)
			}
			if err := s.stop(); err != nil {
				t.Errorf("after sending %q: stopping the server failed: %v", said, err)
			}
		}
	}
}

// TestStopWhileGreeting checks that the server can stop while a client has sent the HTTP/2 preface but no SETTINGS.
func TestStopWhileGreeting(t *testing.T) {
	for _, only := range []bool{true, false} {
		listeners := open(t, Options{}, "http://127.0.0.1:0")
		s := serve(t, listeners, func(o *ServerOptions) {
			if only {
				o.HTTP = nil
			}
		})
		conn, err := dialer(listeners[0])(t.Context(), "")
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		io.WriteString(conn, http2.ClientPreface)
		// Other clients must still be served.
		if err := check(t, listeners[0], nil); err != nil {
			t.Fatal(err)
		}
		if err := s.stop(); err != nil {
			t.Error(err)
		}
	}
}
