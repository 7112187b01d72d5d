package h2

import (
	"bytes"
	"encoding/binary"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// header is the header of an HTTP/2 frame.
type header struct {
	length int
	kind   http2.FrameType
	flags  http2.Flags
	stream uint32
}

func headerOf(p []byte) header {
	_ = p[frameHeader-1]
	return header{
		length: int(p[0])<<16 | int(p[1])<<8 | int(p[2]),
		kind:   http2.FrameType(p[3]),
		flags:  http2.Flags(p[4]),
		stream: binary.BigEndian.Uint32(p[5:]) &^ (1 << 31),
	}
}

// frameSize returns the size of the first frame in p. If p holds less than a frame header, the result is the size of a header.
func frameSize(p []byte) int {
	if len(p) < frameHeader {
		return frameHeader
	}
	return frameHeader + headerOf(p).length
}

// append appends the header in wire format.
func (h header) append(b []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(h.length)<<8|uint32(h.kind))
	return binary.BigEndian.AppendUint32(append(b, byte(h.flags)), h.stream)
}

func frameOf(kind http2.FrameType, flags http2.Flags, stream uint32, payload []byte) []byte {
	b := make([]byte, 0, frameHeader+len(payload))
	return append(header{len(payload), kind, flags, stream}.append(b), payload...)
}

func resetFrame(stream uint32, code http2.ErrCode) []byte {
	return frameOf(http2.FrameRSTStream, 0, stream, binary.BigEndian.AppendUint32(nil, uint32(code)))
}

func windowFrame(stream uint32, n int) []byte {
	return frameOf(http2.FrameWindowUpdate, 0, stream, binary.BigEndian.AppendUint32(nil, uint32(n)))
}

// headersFrames encodes header fields as a HEADERS frame, followed by CONTINUATION frames if necessary.
// The encoding neither uses nor extends the peer's dynamic HPACK table. The parameter "table" is the size of that table.
// If that size is below the default, the header block starts with a table size update, as HPACK requires.
func headersFrames(stream uint32, last bool, fields []hpack.HeaderField, table uint32) []byte {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	if table < defaultTable {
		encoder.SetMaxDynamicTableSizeLimit(table)
	}
	for _, f := range fields {
		f.Sensitive = true // HPACK never adds a sensitive field to the table
		encoder.WriteField(f)
	}
	var frames []byte
	kind, flags := http2.FrameHeaders, http2.Flags(0)
	if last {
		flags = http2.FlagHeadersEndStream
	}
	for {
		fragment := block.Next(maxFrame)
		if block.Len() == 0 {
			return append(frames, frameOf(kind, flags|http2.FlagHeadersEndHeaders, stream, fragment)...)
		}
		frames = append(frames, frameOf(kind, flags, stream, fragment)...)
		kind, flags = http2.FrameContinuation, 0
	}
}
