package h2

import (
	"bytes"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// cutConn is a connection that returns short reads. The sizes of the reads are derived from the bytes in cutConn.cuts.
type cutConn struct {
	net.Conn
	rest []byte
	cuts []byte
	next int
}

func (c *cutConn) Read(p []byte) (int, error) {
	if len(c.rest) == 0 {
		return 0, io.EOF
	}
	n := len(c.rest)
	if len(c.cuts) > 0 {
		cut := int(c.cuts[c.next%len(c.cuts)])
		n = 1 + cut*cut // up to 64 KiB
		c.next++
	}
	n = copy(p, c.rest[:min(n, len(c.rest))])
	c.rest = c.rest[n:]
	return n, nil
}

func (c *cutConn) Write(p []byte) (int, error) { return len(p), nil }
func (c *cutConn) Close() error                { return nil }
func (c *cutConn) RemoteAddr() net.Addr        { return new(net.TCPAddr) }

// script generates the frames of an HTTP/2 client. Each pair of input bytes selects one action, such as a request or a ping.
// The function also returns the header fields of the gRPC calls, and whether there are non-gRPC requests.
func script(pairs []byte) (frames []byte, calls [][]hpack.HeaderField, mixed bool) {
	var out, block bytes.Buffer
	out.WriteString(http2.ClientPreface)
	framer := http2.NewFramer(&out, nil)
	framer.WriteSettings()
	encoder := hpack.NewEncoder(&block)
	stream, table := uint32(1), -1
	for ; len(pairs) >= 2; pairs = pairs[2:] {
		kind, n := pairs[0], int(pairs[1])
		switch kind % 8 {
		case 0:
			framer.WriteData(stream, n%2 == 0, make([]byte, n*n/4))
		case 1:
			framer.WriteWindowUpdate(stream*uint32(n%2), uint32(n+1))
		case 2:
			framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(n)})
		case 3:
			framer.WritePing(n%2 == 0, [8]byte{kind})
		case 4:
			framer.WriteRSTStream(stream, http2.ErrCodeCancel)
		case 5:
			table = n * 16
		default:
			fields := []hpack.HeaderField{{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: "/a"}}
			if other := kind >= 192; other {
				mixed = true
			} else {
				fields = append(fields, hpack.HeaderField{Name: "content-type", Value: "application/grpc"})
			}
			if kind%8 == 7 {
				fields = append(fields, hpack.HeaderField{Name: "long", Value: strings.Repeat("x", n*n), Sensitive: n%2 == 0})
			}
			if kind < 192 {
				calls = append(calls, fields)
			}
			block.Reset()
			if table >= 0 { // Go's decoder accepts only one size update per header block
				encoder.SetMaxDynamicTableSize(uint32(table))
				table = -1
			}
			for _, f := range fields {
				encoder.WriteField(f)
			}
			stream += 2
			first := block.Next(min(1+n*100, maxFrame-3)) // leave room for the padding
			framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: first, PadLength: kind / 8 % 3, EndHeaders: block.Len() == 0})
			for block.Len() > 0 {
				fragment := block.Next(maxFrame)
				framer.WriteContinuation(stream, block.Len() == 0, fragment)
			}
		}
	}
	return out.Bytes(), calls, mixed
}

// FuzzSort checks the frames that reach gRPC's transport when the input arrives in arbitrary pieces. Pure gRPC traffic must pass
// unchanged. In mixed traffic, each gRPC call must keep its header fields.
func FuzzSort(f *testing.F) {
	calls := []byte("\x06\x01\x00\x03\x06\x01\x00\x50\x06\x01\x03\x00\x01\x00\x07\x00\x07\x09\x02\x07\x05\x00\x06\xff\x05\x07\x06\xff\x06\xff\x04\x00\x01\x01\x07\xff\x00\xff")
	others := bytes.ReplaceAll(calls, []byte("\x07"), []byte("\xc7"))
	for _, frames := range [][]byte{calls, others, slices.Concat(calls, others)} {
		for cuts, size := range map[string]uint16{"": 1, "\x00": 512, "\x02\x03": 9, "\x10": 600, "\x20\x00\x05": 32 << 10, "\xff\x01": 32 << 10} {
			f.Add(frames, []byte(cuts), size)
		}
	}
	f.Fuzz(func(t *testing.T, pairs, cuts []byte, size uint16) {
		frames, calls, mixed := script(pairs[:min(len(pairs), 100)])
		if len(frames) > 100_000 && size < minRead {
			size += minRead // tiny reads would be too slow
		}
		s := Share(&cutConn{rest: frames, cuts: cuts},
			Options{Handler: http.NotFoundHandler(), MaxRequests: 1000, StopDeadline: t.Context()})
		defer s.end()
		var got bytes.Buffer
		if _, err := io.CopyBuffer(struct{ io.Writer }{&got}, struct{ io.Reader }{s}, make([]byte, max(size, 1))); err != nil {
			t.Fatal(err)
		}
		if !mixed && !bytes.Equal(got.Bytes(), frames) {
			t.Fatalf("frames were changed: sent %d bytes, got %d", len(frames), got.Len())
		}
		got.Next(len(http2.ClientPreface))
		framer := http2.NewFramer(nil, &got)
		framer.ReadMetaHeaders = hpack.NewDecoder(defaultTable, nil)
		for {
			frame, err := framer.ReadFrame()
			if err == io.EOF {
				break
			}
			if err != nil {
				t.Fatal(err)
			}
			if h, ok := frame.(*http2.MetaHeadersFrame); ok {
				same := func(a, b hpack.HeaderField) bool { return a.Name == b.Name && a.Value == b.Value }
				if len(calls) == 0 || !slices.EqualFunc(h.Fields, calls[0], same) {
					t.Fatalf("stream %d has other fields than it was sent with", h.StreamID)
				}
				calls = calls[1:]
			}
		}
		if len(calls) > 0 {
			t.Errorf("%d calls are missing", len(calls))
		}
	})
}
