package listen

import (
	"bytes"
	"io"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// TestRequestAfterAck acknowledges the server's SETTINGS before the first request, as some clients do.
func TestRequestAfterAck(t *testing.T) {
	listeners := open(t, Options{}, "http://127.0.0.1:0")
	serve(t, listeners, nil)
	conn, err := dialer(listeners[0])(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	framer := http2.NewFramer(conn, conn)
	io.WriteString(conn, http2.ClientPreface)
	framer.WriteSettings()
	frame, err := framer.ReadFrame()
	if settings, ok := frame.(*http2.SettingsFrame); !ok || settings.IsAck() || settings.NumSettings() != 0 {
		t.Fatalf("got first frame %v (error %v), want empty SETTINGS", frame, err)
	}
	framer.WriteSettingsAck()
	for id := uint32(1); id <= 3; id += 2 {
		framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, EndHeaders: true, EndStream: true, BlockFragment: headers(":method", "GET", ":scheme", "http", ":path", "/", ":authority", "a")})
		answer(t, framer, id)
	}
}

func headers(pairs ...string) []byte {
	block := &bytes.Buffer{}
	encoder := hpack.NewEncoder(block)
	for i := 0; i < len(pairs); i += 2 {
		encoder.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]})
	}
	return block.Bytes()
}

// answer reads frames until the response on stream id ends. It acknowledges any SETTINGS from the server.
func answer(t *testing.T, framer *http2.Framer, id uint32) {
	t.Helper()
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			t.Fatal(err)
		}
		switch f := frame.(type) {
		case *http2.SettingsFrame:
			if !f.IsAck() {
				framer.WriteSettingsAck()
			}
		case *http2.GoAwayFrame:
			t.Fatalf("disconnected: %v", f)
		case *http2.DataFrame:
			if f.StreamID == id && f.StreamEnded() {
				return
			}
		}
	}
}
