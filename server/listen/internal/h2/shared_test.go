package h2_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/listen/internal/h2"
	"github.com/keelson-io/keelson/test/kit/await"
)

// oneConnection returns an HTTP/2 client with one connection, like a reverse proxy. A receive window of 0 means Go's default.
func oneConnection(t *testing.T, l *listen.Listener, config *tls.Config, window int) *http.ClientConn {
	t.Helper()
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	transport := &http.Transport{
		Protocols:          protocols,
		DisableCompression: true,
		HTTP2:              &http.HTTP2Config{MaxReceiveBufferPerConnection: window, MaxReceiveBufferPerStream: window},
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			conn, err := dial(ctx, l)
			if err != nil {
				return nil, err
			}
			conn.SetDeadline(time.Now().Add(2 * time.Minute)) // fail instead of hanging
			if config == nil {
				return conn, nil
			}
			config := config.Clone()
			config.NextProtos, config.ServerName = []string{"h2"}, "localhost"
			return tls.Client(conn, config), nil
		},
	}
	client, err := transport.NewClientConn(t.Context(), "http", "localhost:80")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// call does a gRPC call as an HTTP/2 request.
func call(ctx context.Context, c *http.ClientConn, method string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://localhost"+method, strings.NewReader("\x00\x00\x00\x00\x00"))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/grpc")
	req.Header.Set("Te", "trailers")
	resp, err := c.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if code := resp.Trailer.Get("Grpc-Status"); resp.StatusCode != http.StatusOK || code != "0" {
		return fmt.Errorf("%s, grpc-status %q", resp.Status, code)
	}
	var answer grpc_health_v1.HealthCheckResponse
	return proto.Unmarshal(body[5:], &answer)
}

const checkMethod = "/grpc.health.v1.Health/Check"

func fetch(ctx context.Context, c *http.ClientConn, method, path string, body io.Reader) (string, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://localhost"+path, body)
	if err != nil {
		return "", err
	}
	resp, err := c.RoundTrip(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return string(text), err
}

// TestMixedConnection sends gRPC calls and other requests on one connection, in both orders.
func TestMixedConnection(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, a.server(), "http://127.0.0.1:0", "https://127.0.0.1:0")
	serve(t, listeners, nil)
	for _, config := range []*tls.Config{nil, a.client()} {
		for _, order := range []string{"gh", "hg", "ghghhgg", "hhggh"} {
			c := oneConnection(t, listeners[0], config, 0)
			for i, kind := range order {
				if kind == 'g' {
					if err := call(t.Context(), c, checkMethod); err != nil {
						t.Errorf("TLS %t, %s: call %d: %v", config != nil, order, i, err)
					}
					continue
				}
				want := fmt.Sprintf("HTTP/2.0 /path tls=%t 5", config != nil)
				if got, err := fetch(t.Context(), c, http.MethodPost, "/path", strings.NewReader("hello")); got != want || err != nil {
					t.Errorf("TLS %t, %s: request %d: %q (%v), want %q", config != nil, order, i, got, err, want)
				}
			}
		}
	}
}

// streaming returns a gRPC server whose every method streams messages until it has sent size bytes.
func streaming(size int) *grpc.Server {
	return grpc.NewServer(grpc.Creds(listen.Credentials()), grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		const piece = 30_000
		for sent := 0; sent < size; sent += piece {
			if err := stream.SendMsg(wrapperspb.Bytes(make([]byte, piece))); err != nil {
				return err
			}
		}
		return nil
	}))
}

// wire is an HTTP/2 client that writes and reads frames itself.
type wire struct {
	*http2.Framer
	t    *testing.T
	conn net.Conn
}

func newWire(t *testing.T, l *listen.Listener, config *tls.Config, settings ...http2.Setting) *wire {
	t.Helper()
	conn, err := dial(t.Context(), l)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(time.Minute)) // fail instead of hanging
	if config != nil {
		config = config.Clone()
		config.ServerName = "localhost"
		conn = tls.Client(conn, config)
	}
	w := &wire{Framer: http2.NewFramer(conn, conn), t: t, conn: conn}
	w.ReadMetaHeaders = hpack.NewDecoder(h2.DefaultTable, nil)
	io.WriteString(conn, http2.ClientPreface)
	w.WriteSettings(settings...)
	return w
}

func (w *wire) open(stream uint32, last bool, fields ...string) {
	fields = append([]string{":method", "POST", ":scheme", "http", ":authority", "localhost"}, fields...)
	w.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, EndHeaders: true, EndStream: last, BlockFragment: h2.Headers(fields...)})
}

// next returns the next frame other than SETTINGS. It acknowledges the server's SETTINGS.
func (w *wire) next() http2.Frame {
	w.t.Helper()
	for {
		frame, err := w.ReadFrame()
		if err != nil {
			w.t.Fatal(err)
		}
		if f, ok := frame.(*http2.SettingsFrame); !ok {
			return frame
		} else if !f.IsAck() {
			w.WriteSettingsAck()
		}
	}
}

// answer returns the next HEADERS, RST_STREAM or GOAWAY frame.
func (w *wire) answer() http2.Frame {
	w.t.Helper()
	for {
		frame := w.next()
		switch frame.(type) {
		case *http2.MetaHeadersFrame, *http2.RSTStreamFrame, *http2.GoAwayFrame:
			return frame
		}
	}
}

// TestSharedWindow checks that gRPC and HTTP responses together stay within the client's flow-control window.
// The client sends its window updates late and in small steps.
func TestSharedWindow(t *testing.T) {
	const size = 300_000
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) {
		o.GRPC = streaming(size)
		o.HTTP = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Write(make([]byte, size)) })
	})
	for order, opens := range map[string]struct{ below, by int }{
		"gh": {h2.MaxFrame, 20_000}, "hg": {h2.MaxFrame, 20_000}, "hgg": {1, 1000}, "ghh": {1, 1000},
	} {
		w := newWire(t, listeners[0], nil, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
		for i, kind := range order {
			id := uint32(2*i + 1)
			if kind == 'g' {
				w.open(id, true, ":path", "/a/b", "content-type", "application/grpc")
			} else {
				w.open(id, true, ":path", "/")
			}
		}
		window, got, ended := h2.DefaultWindow, map[uint32]int{}, 0
		for ended < len(order) {
			switch f := w.next().(type) {
			case *http2.DataFrame:
				n := int(f.Length)
				got[f.StreamID] += n
				if window -= n; window < 0 {
					t.Fatalf("%s: %d bytes more than the window allows", order, -window)
				}
				if window < opens.below {
					w.WriteWindowUpdate(0, uint32(opens.by))
					window += opens.by
				}
				if f.StreamEnded() {
					ended++
				}
			case *http2.MetaHeadersFrame:
				if f.StreamEnded() {
					ended++
				}
			case *http2.GoAwayFrame, *http2.RSTStreamFrame:
				t.Fatalf("order %s: unexpected frame %v", order, f)
			}
		}
		for i := range order {
			if id := uint32(2*i + 1); got[id] < size {
				t.Errorf("%s: got %v bytes, want %d of each", order, got, size)
			}
		}
	}
}

// TestTransportKeepsReading checks that gRPC's transport keeps reading while it cannot send. Otherwise it would never see
// the window update that lets it send again.
// An HTTP response uses up the send window, so a gRPC call must wait. Meanwhile the client sends enough frames to fill the transport's
// queue, and only then a window update for the connection. The transport must still read that update.
func TestTransportKeepsReading(t *testing.T) {
	const size = 100_000
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) {
		o.GRPC = streaming(size)
		o.HTTP = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Write(make([]byte, h2.DefaultWindow)) })
	})
	w := newWire(t, listeners[0], nil, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
	w.open(1, true, ":path", "/")
	for ended := false; !ended; {
		f, ok := w.next().(*http2.DataFrame)
		ended = ok && f.StreamEnded()
	}
	w.open(3, true, ":path", "/a/b", "content-type", "application/grpc")
	if f, ok := w.next().(*http2.MetaHeadersFrame); !ok || f.StreamEnded() {
		t.Fatal(f)
	}
	for range 10_000 {
		w.WriteWindowUpdate(1, 1)
	}
	w.WriteWindowUpdate(0, 1<<20)
	got := 0
	for ended := false; !ended; {
		switch f := w.next().(type) {
		case *http2.DataFrame:
			got += len(f.Data())
		case *http2.MetaHeadersFrame:
			ended = true
		}
	}
	if got < size {
		t.Errorf("got %d bytes of the call, want %d", got, size)
	}
}

// TestLateTrailers checks that gRPC calls still work on a connection after the client sends trailers for an already answered request.
func TestLateTrailers(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) { o.HTTP = http.NotFoundHandler() })
	w := newWire(t, listeners[0], nil)
	w.open(1, false, ":path", "/")
	for ended := false; !ended; {
		_, ended = w.next().(*http2.RSTStreamFrame)
	}
	for _, id := range []uint32{3, 5} {
		w.open(id, false, ":path", checkMethod, "content-type", "application/grpc")
		w.WriteData(id, true, make([]byte, 5))
		for ended := false; !ended; {
			switch f := w.next().(type) {
			case *http2.GoAwayFrame:
				t.Fatal(f)
			case *http2.MetaHeadersFrame:
				ended = f.StreamID == id && f.StreamEnded()
			}
		}
		w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true, EndStream: true, BlockFragment: h2.Headers("after", "all")})
	}
}

// TestMalformedRequests checks that an invalid request resets only its own stream.
func TestMalformedRequests(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, nil)
	w := newWire(t, listeners[0], nil)
	for i, fields := range [][]string{
		{},
		{":path", "no path"},
		{":path", "/", ":path", "/"},
		{":path", "/", ":status", "200"},
		{":path", "/", "a", "b", ":authority", "a"},
		{":path", "/", "Upper", "case"},
		{":path", "/", "a b", "c"},
		{":path", "/", "a", "b\r\nc: d"},
		{":path", "/", "te", "gzip"},
		{":path", "/", "connection", "close"},
	} {
		id := uint32(2*i + 1)
		w.open(id, false, fields...)
		w.WriteData(id, true, []byte("x"))
		if f, ok := w.answer().(*http2.RSTStreamFrame); !ok || f.StreamID != id || f.ErrCode != http2.ErrCodeProtocol {
			t.Errorf("%q: got frame %v, want RST_STREAM with PROTOCOL_ERROR", fields, f)
		}
	}
	w.open(99, true, ":path", "/")
	if f, ok := w.answer().(*http2.MetaHeadersFrame); !ok || f.StreamID != 99 || f.PseudoValue("status") != "200" {
		t.Errorf("valid request: got %v, want status 200", f)
	}
}

// TestPings pings more often than gRPC's transport allows. As in etcd, only TLS connections tolerate that.
func TestPings(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, a.server(), "http://127.0.0.1:0", "https://127.0.0.1:0")
	serve(t, listeners, nil)
	for _, secure := range []bool{true, false} {
		var config *tls.Config
		if secure {
			config = a.client()
		}
		w := newWire(t, listeners[0], config)
		answers, sentAway := 0, false
		for i := 0; i < 10 && !sentAway; i++ {
			w.WritePing(false, [8]byte{byte(i)})
			for waiting := true; waiting; {
				switch f := w.next().(type) {
				case *http2.PingFrame:
					if f.IsAck() && f.Data[0] == byte(i) {
						answers++
						waiting = false
					}
				case *http2.GoAwayFrame:
					if f.ErrCode != http2.ErrCodeEnhanceYourCalm {
						t.Fatal(f)
					}
					sentAway, waiting = true, false
				}
			}
		}
		if sentAway == secure || secure && answers != 10 {
			t.Errorf("TLS %t: disconnected %t after %d answers", secure, sentAway, answers)
		}
	}
}

// TestUnusualFrames sends valid frames that Go's clients do not use: padding, priorities and empty continuations.
func TestUnusualFrames(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, nil)
	w := newWire(t, listeners[0], nil, http2.Setting{ID: http2.SettingHeaderTableSize, Val: 0})
	w.WritePriority(5, http2.PriorityParam{Weight: 7})
	for i := range uint32(6) {
		id := 2*i + 1
		kind, message := "application/grpc", "\x00\x00\x00\x00\x00"
		path := checkMethod
		if i%2 == 1 {
			kind, message, path = "text/plain", "hello", "/path"
		}
		block := h2.Headers(":method", "POST", ":scheme", "http", ":authority", "a", ":path", path, "content-type", kind, "long", strings.Repeat("x", 40_000))
		w.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:10], PadLength: 3, Priority: http2.PriorityParam{Weight: 9}})
		w.WriteContinuation(id, false, block[10:16_000])
		w.WriteContinuation(id, false, nil)
		w.WriteContinuation(id, false, block[16_000:32_000])
		w.WriteContinuation(id, true, block[32_000:])
		w.WriteDataPadded(id, false, []byte(message[:2]), make([]byte, 100))
		w.WriteDataPadded(id, true, []byte(message[2:]), nil)
		status, data := "", ""
		for ended := false; !ended; {
			switch f := w.next().(type) {
			case *http2.MetaHeadersFrame:
				for _, field := range f.Fields {
					if field.Name == ":status" || field.Name == "grpc-status" {
						status += field.Value
					}
				}
				ended = f.StreamEnded()
			case *http2.DataFrame:
				data += string(f.Data())
				ended = f.StreamEnded()
			case *http2.GoAwayFrame, *http2.RSTStreamFrame:
				t.Fatal(f)
			}
		}
		if i%2 == 0 && status != "2000" || i%2 == 1 && (status != "200" || data != "HTTP/2.0 /path tls=false 5") {
			t.Errorf("request %d: unexpected status %s or body %q", i, status, data)
		}
	}
}

// TestHTTPSemantics checks URLs, HEAD, trailers, early responses and cancellation on a shared connection.
func TestHTTPSemantics(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	cancelled := make(chan struct{})
	serve(t, listeners, func(o *listen.ServerOptions) {
		o.HTTP = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/cancel":
				w.WriteHeader(http.StatusOK)
				w.(http.Flusher).Flush()
				<-r.Context().Done()
				close(cancelled)
			case "/trailer":
				w.Header().Set("Trailer", "After")
				io.Copy(w, r.Body)
				w.Header().Set("After", "all")
			case "/early":
				w.WriteHeader(http.StatusTeapot)
			default:
				host, _, _ := net.SplitHostPort(r.RemoteAddr)
				fmt.Fprintf(w, "%s %s %s %s %q %q", r.Method, r.Host, r.URL, host, r.UserAgent(), r.Header.Get("Accept-Encoding"))
			}
		})
	})
	c := oneConnection(t, listeners[0], nil, 0)
	if err := call(t.Context(), c, checkMethod); err != nil {
		t.Fatal(err)
	}
	do := func(ctx context.Context, method, path string, body io.Reader, change func(*http.Request)) *http.Response {
		t.Helper()
		req, err := http.NewRequestWithContext(ctx, method, "http://localhost"+path, body)
		if err != nil {
			t.Fatal(err)
		}
		if change != nil {
			change(req)
		}
		resp, err := c.RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	resp := do(t.Context(), "GET", "/a%2Fb//c?x=%20", nil, func(r *http.Request) { r.Host = "example.org"; r.Header.Set("User-Agent", "") })
	text, _ := io.ReadAll(resp.Body)
	if want := `GET example.org /a%2Fb//c?x=%20 127.0.0.1 "" ""`; string(text) != want || resp.Header.Get("Content-Type") == "" || resp.ContentLength != int64(len(want)) {
		t.Errorf("got %s %v, want %s", text, resp.Header, want)
	}
	resp = do(t.Context(), "HEAD", "/", nil, nil)
	if text, err := io.ReadAll(resp.Body); len(text) > 0 || err != nil || resp.ContentLength <= 0 {
		t.Errorf("HEAD: got body %q (error %v) and length %d, want no body and a positive length", text, err, resp.ContentLength)
	}
	resp = do(t.Context(), "POST", "/trailer", strings.NewReader("x"), func(r *http.Request) { r.Header.Set("Expect", "100-continue") })
	if text, err := io.ReadAll(resp.Body); string(text) != "x" || err != nil || resp.Trailer.Get("After") != "all" {
		t.Errorf("got body %q (error %v) and trailers %v, want x and After: all", text, err, resp.Trailer)
	}
	// The response must arrive although the request body never ends.
	endless, w := io.Pipe()
	defer w.Close()
	if resp = do(t.Context(), "POST", "/early", endless, nil); resp.StatusCode != http.StatusTeapot {
		t.Errorf("early response: got status %s, want 418", resp.Status)
	}
	resp.Body.Close()
	ctx, cancel := context.WithCancel(t.Context())
	do(ctx, "GET", "/cancel", nil, nil)
	cancel()
	<-cancelled
	if err := call(t.Context(), c, checkMethod); err != nil {
		t.Error(err)
	}
}

// TestStopMixed stops the server during an HTTP request, on a connection that also carried gRPC calls.
func TestStopMixed(t *testing.T) {
	began, finish := make(chan struct{}), make(chan struct{})
	listeners := open(t, nil, "http://127.0.0.1:0")
	stop := serve(t, listeners, func(o *listen.ServerOptions) {
		o.StopTimeout = time.Minute
		o.HTTP = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			close(began)
			<-finish
			w.Write(make([]byte, 1_000_000))
		})
	})
	c := oneConnection(t, listeners[0], nil, 0)
	if err := call(t.Context(), c, checkMethod); err != nil {
		t.Fatal(err)
	}
	size := make(chan int, 1)
	go func() {
		text, err := fetch(t.Context(), c, "GET", "/", nil)
		if err != nil {
			t.Error(err)
		}
		size <- len(text)
	}()
	<-began
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	await.Until(t, "GOAWAY", func() bool { return c.Available() == 0 })
	close(finish)
	if n := <-size; n != 1_000_000 {
		t.Errorf("got %d bytes, want 1000000", n)
	}
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// TestStopDuringUpload checks that an upload completes after gRPC's transport has stopped.
func TestStopDuringUpload(t *testing.T) {
	const size = 2_000_000
	began := make(chan struct{})
	listeners := open(t, nil, "http://127.0.0.1:0")
	stop := serve(t, listeners, func(o *listen.ServerOptions) {
		o.StopTimeout = time.Minute
		o.HTTP = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			close(began)
			n, err := io.Copy(io.Discard, r.Body)
			fmt.Fprint(w, n, err)
		})
	})
	c := oneConnection(t, listeners[0], nil, 0)
	body, upload := io.Pipe()
	got := make(chan string, 1)
	go func() {
		text, err := fetch(t.Context(), c, "POST", "/", body)
		if err != nil {
			t.Error(err)
		}
		got <- text
	}()
	<-began
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	await.Until(t, "GOAWAY", func() bool { return c.Available() == 0 })
	upload.Write(make([]byte, size))
	upload.Close()
	if text, want := <-got, fmt.Sprint(size, nil); text != want {
		t.Errorf("got %q, want %q", text, want)
	}
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// TestStreamWindowChanges checks that SETTINGS can enlarge the window of a blocked stream.
func TestStreamWindowChanges(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, nil)
	w := newWire(t, listeners[0], nil, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	w.open(1, true, ":path", "/path")
	if f, ok := w.next().(*http2.MetaHeadersFrame); !ok || f.StreamEnded() {
		t.Fatal(f)
	}
	const text = "HTTP/2.0 /path tls=false 0"
	for got := ""; got != text; {
		w.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(len(got) + 1)})
		f, ok := w.next().(*http2.DataFrame)
		if !ok || string(f.Data()) != text[len(got):len(got)+1] {
			t.Fatal(f)
		}
		got += string(f.Data())
	}
}
