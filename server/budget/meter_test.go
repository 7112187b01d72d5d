package budget

import (
	"bytes"
	"encoding/binary"
	"testing"

	"golang.org/x/net/http2"
)

func grpcMessage(size int) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(size)), make([]byte, size)...)
}

// TestMeter feeds the same frames in pieces of several sizes.
func TestMeter(t *testing.T) {
	open := func(f *http2.Framer, id uint32) error {
		return f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: []byte{0x83}, EndHeaders: true})
	}
	steps := []struct {
		name   string
		server bool
		write  func(*http2.Framer) error
		want   int64
	}{
		{"a call", false, func(f *http2.Framer) error { return open(f, 1) }, CallBytes},
		{"a part of its request", false, func(f *http2.Framer) error { return f.WriteData(1, false, grpcMessage(900)[:405]) }, CallBytes + 400},
		{"the rest", false, func(f *http2.Framer) error { return f.WriteData(1, true, make([]byte, 500)) }, CallBytes + 900},
		{"the answer's headers", true, func(f *http2.Framer) error { return open(f, 1) }, CallBytes + 900},
		{"its trailers", true, func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x88}, EndHeaders: true, EndStream: true})
		}, 0},
		{"headers on an old stream", false, func(f *http2.Framer) error { return open(f, 1) }, 0},
		{"a stream", false, func(f *http2.Framer) error { return open(f, 3) }, CallBytes},
		{"many small messages", false, func(f *http2.Framer) error { return f.WriteData(3, false, bytes.Repeat(grpcMessage(10), 100)) }, CallBytes + 10},
		{"a ping", true, func(f *http2.Framer) error { return f.WritePing(true, [8]byte{}) }, CallBytes + 10},
		{"the client's reset", false, func(f *http2.Framer) error { return f.WriteRSTStream(3, 0) }, 0},
		{"a request in JSON", false, func(f *http2.Framer) error { return open(f, 5) }, CallBytes},
		{"its body", false, func(f *http2.Framer) error {
			return f.WriteData(5, false, append([]byte(`{"key`), make([]byte, 70)...))
		}, CallBytes + 70},
		{"the server's reset", true, func(f *http2.Framer) error { return f.WriteRSTStream(5, 0) }, 0},
		{"another call", false, func(f *http2.Framer) error { return open(f, 7) }, CallBytes},
		{"padding", false, func(f *http2.Framer) error { return f.WriteDataPadded(7, false, make([]byte, 50), make([]byte, 9)) }, CallBytes + 60},
	}
	for _, size := range []int{1, 2, 7, 1 << 20} {
		share := new(Governor).NewShare(0)
		m := share.NewHTTP2Meter()
		m.Received([]byte(http2.ClientPreface))
		for _, step := range steps {
			var wire bytes.Buffer
			if err := step.write(http2.NewFramer(&wire, nil)); err != nil {
				t.Fatal(err)
			}
			for wire.Len() > 0 {
				if step.server {
					m.Sending(wire.Next(size))
				} else {
					m.Received(wire.Next(size))
				}
			}
			if got := share.Held(); got != step.want {
				t.Fatalf("pieces of %d bytes, after %s: %d bytes are held, want %d", size, step.name, got, step.want)
			}
		}
	}
}

func TestMeterOfHTTP1(t *testing.T) {
	share := new(Governor).NewShare(0)
	m := share.NewMeter()
	for _, size := range []int{300, 700, 20} {
		m.Received(make([]byte, size/2))
		m.Received(make([]byte, size/2))
		m.Sending([]byte("HTTP/1.1 200 OK"))
	}
	if got := share.Held(); got != CallBytes+700 {
		t.Errorf("%d bytes are held, want a call with the largest message", got)
	}
	if m.Idle(); share.Held() != 0 {
		t.Errorf("an idle connection holds %d bytes", share.Held())
	}
}

// FuzzMeter checks that a closed Meter has given back all that it has counted, whatever bytes it got.
func FuzzMeter(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x01\x04\x00\x00\x00\x01\x00\x00\x07\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x09ab"), []byte("\x00\x00\x00\x00\x01\x00\x00\x00\x01"))
	f.Fuzz(func(t *testing.T, in, out []byte) {
		share := new(Governor).NewShare(0)
		m := share.NewHTTP2Meter()
		m.Received([]byte(http2.ClientPreface))
		m.Received(in[:len(in)/2])
		m.Sending(out)
		m.Received(in[len(in)/2:])
		open := share.Held()
		m.Close()
		m.Received(in)
		m.Sending(out)
		if open < 0 || share.Held() != 0 {
			t.Errorf("%d bytes are held, and %d after the end", open, share.Held())
		}
	})
}
