package h2

import (
	"io"
	"net"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// bubble wraps a *Shared connection for use inside simtime.Test. The test plays both the client and gRPC's transport.
type bubble struct {
	*Shared
	client *http2.Framer
	far    net.Conn // the client's end
}

func newBubble(t *testing.T, handler http.HandlerFunc) *bubble {
	near, far := net.Pipe()
	b := &bubble{client: http2.NewFramer(far, far), far: far}
	b.Shared = Share(near, Options{Handler: handler, MaxRequests: 9, Linger: time.Second, StopDeadline: t.Context()})
	t.Cleanup(func() { far.Close() })
	go io.Copy(io.Discard, struct{ io.Reader }{b.Shared})
	io.WriteString(far, http2.ClientPreface)
	return b
}

// TestNoGoroutineLeak closes the connection from either side while handlers are blocked. A leaked goroutine fails the test.
func TestNoGoroutineLeak(t *testing.T) {
	for _, vanishes := range []bool{true, false} {
		simtime.Test(t, func(t *testing.T) {
			ended := 0
			var mu sync.Mutex
			b := newBubble(t, func(w http.ResponseWriter, r *http.Request) {
				switch r.URL.Path {
				case "/write":
					w.Write(make([]byte, 2*defaultWindow))
				case "/read":
					io.Copy(io.Discard, r.Body)
				case "/wait":
					<-r.Context().Done()
				}
				mu.Lock()
				defer mu.Unlock()
				ended++
			})
			go func() {
				for _, err := b.client.ReadFrame(); err == nil; _, err = b.client.ReadFrame() {
				}
			}()
			b.client.WriteSettings()
			transport := http2.NewFramer(b, nil)
			transport.WriteSettingsAck()
			for i, path := range []string{"/write", "/read", "/wait"} {
				b.client.WriteHeaders(http2.HeadersFrameParam{StreamID: uint32(2*i + 1), EndHeaders: true,
					BlockFragment: Headers(":method", "PUT", ":scheme", "http", ":path", path)})
			}
			synctest.Wait()
			transport.WriteData(7, true, make([]byte, 100)) // delayed: the HTTP response has used up the send window
			if vanishes {
				b.far.Close()
				synctest.Wait()
			}
			b.Close()
			time.Sleep(2 * b.o.Linger)
			if mu.Lock(); ended != 3 || b.ctx.Err() == nil {
				t.Errorf("client vanishes %t: %d requests have ended, connection: %v", vanishes, ended, b.ctx.Err())
			}
			mu.Unlock()
		})
	}
}

// TestFirstAnswerKeepsToSettings checks that a response obeys the client's SETTINGS, even if the response was ready before
// the SETTINGS were acknowledged. The SETTINGS reduce the HPACK table size to 0, so the response must announce that size.
func TestFirstAnswerKeepsToSettings(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := newBubble(t, func(w http.ResponseWriter, r *http.Request) { w.Write([]byte("x")) })
		defer b.end()
		b.client.WriteSettings(http2.Setting{ID: http2.SettingHeaderTableSize, Val: 0})
		b.client.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true, EndStream: true,
			BlockFragment: Headers(":method", "GET", ":scheme", "http", ":path", "/")})
		synctest.Wait() // the response now waits for the SETTINGS ack
		go http2.NewFramer(b, nil).WriteSettingsAck()
		if f, err := b.client.ReadFrame(); err != nil || !f.Header().Flags.Has(http2.FlagSettingsAck) {
			t.Fatal(f, err)
		}
		f, err := b.client.ReadFrame()
		if err != nil {
			t.Fatal(err)
		}
		const sizeUpdate = 0x20 // sets the table size to 0
		if h, ok := f.(*http2.HeadersFrame); !ok || h.HeaderBlockFragment()[0] != sizeUpdate {
			t.Errorf("got frame %v, want HEADERS that start with a table size update", f)
		}
	})
}

// TestNothingIsServedAfterGoAway opens a stream after GOAWAY.
// The server must refuse that stream, because the client will retry the request elsewhere.
func TestNothingIsServedAfterGoAway(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := newBubble(t, func(w http.ResponseWriter, r *http.Request) { t.Error("served") })
		defer b.end()
		b.client.WriteSettings()
		go func() {
			framer := http2.NewFramer(b, nil)
			framer.WriteSettingsAck()
			framer.WriteGoAway(1, http2.ErrCodeNo, []byte("bye"))
		}()
		for {
			f, err := b.client.ReadFrame()
			if err != nil {
				t.Fatal(err)
			}
			if f, ok := f.(*http2.GoAwayFrame); ok {
				if f.LastStreamID != 1 || string(f.DebugData()) != "bye" {
					t.Error(f)
				}
				break
			}
		}
		b.client.WriteHeaders(http2.HeadersFrameParam{StreamID: 3, EndHeaders: true, EndStream: true,
			BlockFragment: Headers(":method", "PUT", ":scheme", "http", ":path", "/")})
		f, err := b.client.ReadFrame()
		if reset, ok := f.(*http2.RSTStreamFrame); !ok || reset.ErrCode != http2.ErrCodeRefusedStream {
			t.Error(f, err)
		}
	})
}

// TestHTTPDoesNotStarveGRPC checks that gRPC's transport can still write while HTTP handlers send endless responses.
// The client's flow-control window is so large that the responses never pause.
func TestHTTPDoesNotStarveGRPC(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := newBubble(t, func(w http.ResponseWriter, r *http.Request) {
			for {
				if _, err := w.Write(make([]byte, maxFrame)); err != nil {
					return
				}
			}
		})
		defer b.end()
		const window = 1 << 30
		b.client.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
		b.client.WriteWindowUpdate(0, window)
		transport := http2.NewFramer(b, nil)
		go transport.WriteSettingsAck()
		for id := range uint32(3) {
			b.client.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*id + 1, EndHeaders: true, EndStream: true,
				BlockFragment: Headers(":method", "GET", ":scheme", "http", ":path", "/")})
		}
		const calls = 10
		for got, frames := 0, 0; got < calls; frames++ {
			synctest.Wait() // let the handlers queue more data before the client reads again
			f, err := b.client.ReadFrame()
			if err != nil {
				t.Fatal(err)
			}
			if f.Header().StreamID == 7 {
				got++
			}
			if frames == calls {
				go func() {
					for range calls {
						transport.WriteData(7, false, []byte("x"))
					}
				}()
			}
			if frames > 10*calls {
				t.Fatalf("the transport has written %d of %d frames", got, calls)
			}
		}
	})
}

// TestUnreadWindowUpdates sends a body in tiny pieces from a client that never reads. The queue of window updates must stay short.
func TestUnreadWindowUpdates(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := newBubble(t, func(w http.ResponseWriter, r *http.Request) { io.Copy(io.Discard, r.Body) })
		defer b.end()
		b.client.WriteSettings()
		b.client.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true,
			BlockFragment: Headers(":method", "PUT", ":scheme", "http", ":path", "/")})
		const pieces = 10_000
		for range pieces {
			if b.client.WriteData(1, false, []byte("x")) != nil {
				return // disconnected
			}
			synctest.Wait() // wait until the handler has read this byte
		}
		b.mu.Lock()
		defer b.mu.Unlock()
		if len(b.outbox) > pieces {
			t.Errorf("%d bytes wait for a client that has sent %d", len(b.outbox), pieces)
		}
	})
}
