package h2

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

var (
	errFlood   = errors.New("the client does not read the answers to its frames")
	errHeaders = errors.New("malformed or too large HTTP/2 headers")
	errPadding = errors.New("an HTTP/2 frame with more padding than payload")
)

const (
	// maxHeaders bounds the size of a request header, both encoded and decoded.
	maxHeaders = 1 << 20
	// maxBlockFrames is the maximum number of frames in a header block.
	maxBlockFrames = 256
	// minRead is the smallest buffer that Read passes to the connection.
	minRead = 512
	// keptFields and keptBytes limit the size of the buffers that are reused for the next header block.
	keptFields, keptBytes = 64, 256
)

// inbound is the read state of a shared connection. Most frames pass straight to gRPC's transport.
// The others are buffered until they are complete, and then inspected.
type inbound struct {
	skip   int    // remaining bytes of a frame that is passed through
	held   []byte // the beginning of a frame that needs inspection
	want   int    // parsing continues when len(held) reaches this value
	ready  []byte // bytes that gRPC's transport reads next
	mixed  bool   // the client has sent a request that is not gRPC
	newest uint32 // highest stream that a HEADERS frame has opened
	ended  endedStreams

	decoder *hpack.Decoder
	fields  []hpack.HeaderField // decoded from the current header block
	size    uint32              // total size of fields
	// plain caches the last gRPC header block, so that an identical next block needs no decoding.
	// Only a block that consists of HPACK table references is cached, because such a block leaves the tables unchanged.
	plain []byte
}

// Read returns the client's frames to gRPC's transport. It omits frames that are handled here, such as non-gRPC HEADERS.
func (s *Shared) Read(p []byte) (int, error) {
	in := &s.in
	for len(in.ready) == 0 {
		buf, old := p, len(in.held)
		large := old > keptBytes || len(p) < in.want+minRead // if true, collect the frame in in.held instead of p
		if large {
			buf = slices.Grow(in.held, max(minRead, in.want-old))
			buf = buf[:cap(buf)]
		} else {
			copy(buf, in.held)
		}
		n, err := s.Conn.Read(buf[old:])
		if n == 0 {
			s.readEnded()
			return 0, err
		}
		if large && old+n < in.want {
			in.held = buf[:old+n]
			continue
		}
		if in.held, in.want = in.held[:0], 0; large || cap(in.held) > keptBytes {
			in.held = nil
		}
		same, err := s.demux(buf[:old+n])
		if err != nil {
			s.hangUp(err)
			s.readEnded()
			return 0, err
		}
		if same > 0 && !large {
			return same, nil
		}
		in.ready = append(buf[:same:same], in.ready...)
	}
	n := copy(p, in.ready)
	if in.ready = in.ready[n:]; len(in.ready) == 0 {
		in.ready = nil
	}
	return n, nil
}

// readEnded is called when no more can be read from the client.
func (s *Shared) readEnded() {
	s.mu.Lock()
	s.broken = true
	closable := s.closable()
	s.mu.Unlock()
	if closable {
		s.end()
	}
}

// demux filters the client's frames in b for gRPC's transport. It returns how many bytes at the start of b pass unchanged.
// The rest of the filtered output is appended to s.in.ready.
func (s *Shared) demux(b []byte) (same int, err error) {
	in := &s.in
	for i := 0; i < len(b); {
		if in.skip == 0 {
			if s.o.Strict && len(b)-i >= frameHeader {
				if err := in.checkHeader(headerOf(b[i:])); err != nil {
					return 0, err
				}
			}
			size, inspect := s.next(b[i:])
			if size < 0 {
				return 0, errHeaders
			}
			if inspect && size > len(b)-i {
				in.held, in.want = append(in.held, b[i:]...), size
				return same, nil
			}
			if inspect {
				frame := b[i : i+size]
				handle := s.inspect
				if s.o.Strict {
					handle = s.inspectStrictly
				}
				instead, err := handle(frame)
				if err != nil {
					return 0, err
				}
				if same == i && len(instead) == size && &instead[0] == &frame[0] {
					same += size
				} else {
					in.ready = append(in.ready, instead...)
				}
				i += size
				continue
			}
			in.skip = size
		}
		n := min(in.skip, len(b)-i)
		in.skip -= n
		if same == i {
			same += n
		} else {
			in.ready = append(in.ready, b[i:i+n]...)
		}
		i += n
	}
	return same, nil
}

// next returns the size of the first frame in b, and whether that frame needs inspection. A header block counts as one frame.
// If b is too short to decide, the returned size is how many bytes are needed. A negative size means an invalid header block.
func (s *Shared) next(b []byte) (size int, inspect bool) {
	if len(b) < frameHeader {
		return frameHeader, true
	}
	h := headerOf(b)
	size = frameHeader + h.length
	if h.length > maxFrame {
		return size, false // the frame is too large, so gRPC's transport will close the connection
	}
	switch h.kind {
	case http2.FrameHeaders:
		for frames := 1; !h.flags.Has(http2.FlagHeadersEndHeaders); frames++ {
			if size > maxHeaders || frames > maxBlockFrames {
				return -1, false
			}
			if len(b) < size+frameHeader {
				return size + frameHeader, true
			}
			more := headerOf(b[size:])
			if more.kind != http2.FrameContinuation || more.stream != h.stream || more.length > maxFrame {
				return -1, false
			}
			h = more
			size += frameHeader + h.length
		}
		return size, true
	case http2.FrameSettings, http2.FrameWindowUpdate:
		return size, true
	case http2.FramePing:
		return size, s.o.AnswerPings || s.in.mixed
	case http2.FrameData, http2.FrameRSTStream:
		return size, s.in.mixed
	case http2.FramePriority:
		return size, s.o.Strict
	}
	return size, false
}

// inspect handles a frame. It returns the bytes for the transport: the same frame, a replacement or nil.
func (s *Shared) inspect(frame []byte) ([]byte, error) {
	h, payload := headerOf(frame), frame[frameHeader:]
	switch h.kind {
	case http2.FrameHeaders:
		return s.headers(h, frame)
	case http2.FrameSettings:
		if !h.flags.Has(http2.FlagSettingsAck) {
			s.mu.Lock()
			if s.draining {
				s.apply(payload)
				s.changed.Broadcast()
			} else {
				s.settings = append(s.settings, bytes.Clone(payload))
			}
			s.mu.Unlock()
		}
	case http2.FrameWindowUpdate:
		if len(payload) == 4 {
			return s.windowUpdate(h.stream, frame), nil
		}
	case http2.FramePing:
		if len(payload) == 8 && h.stream == 0 && !h.flags.Has(http2.FlagPingAck) {
			answer := bytes.Clone(frame)
			answer[4] = byte(http2.FlagPingAck)
			return nil, s.reply(answer)
		}
	case http2.FrameData, http2.FrameRSTStream:
		r := s.exchange(h.stream)
		switch {
		case r == nil: // a gRPC stream, or a finished request
		case h.kind == http2.FrameRSTStream:
			r.reset()
		default:
			return frame, r.receive(h, payload)
		}
	}
	return frame, nil
}

// exchange returns the request of a stream, or nil if the request is a gRPC call or has ended.
func (s *Shared) exchange(stream uint32) *exchange {
	if !s.in.mixed {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.requests[stream]
}

// windowUpdate handles a WINDOW_UPDATE frame. It returns the update for gRPC's transport, or nil.
// HTTP responses use part of the connection's send window, and the transport does not know about those bytes.
// So they are subtracted from each connection-level update until none remain. Otherwise both together could exceed the window.
func (s *Shared) windowUpdate(stream uint32, frame []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	more := int64(binary.BigEndian.Uint32(frame[frameHeader:]) &^ (1 << 31))
	if stream > 0 {
		if r := s.requests[stream]; r != nil {
			r.window += more
			s.changed.Broadcast()
		}
		return frame
	}
	s.window += more
	s.changed.Broadcast()
	kept := min(s.borrowed, more)
	if kept == 0 {
		return frame
	}
	s.borrowed -= kept
	if kept == more {
		return nil
	}
	return binary.BigEndian.AppendUint32(bytes.Clone(frame[:frameHeader]), uint32(more-kept))
}

// headers handles a header block from the client. If the block belongs to a gRPC call, headers returns it for gRPC's transport.
// Any other block starts an HTTP request or holds that request's trailers, and is handled here.
func (s *Shared) headers(h header, frames []byte) ([]byte, error) {
	in := &s.in
	block, err := blockOf(frames)
	if err != nil {
		return nil, err
	}
	opens := h.stream > in.newest
	if opens {
		in.newest = h.stream
	}
	if len(in.plain) > 0 && bytes.Equal(block, in.plain) {
		return frames, nil
	}
	if err := in.decode(block); err != nil {
		return nil, err
	}
	r := s.exchange(h.stream)
	switch {
	case r != nil && s.o.Strict && in.ended.has(h.stream):
		return nil, in.reopened(h.stream)
	case r != nil: // trailers
		if !h.flags.Has(http2.FlagHeadersEndStream) {
			return nil, r.refuse(http2.ErrCodeProtocol)
		}
		return nil, r.receive(header{flags: http2.FlagDataEndStream}, nil)
	case opens && h.stream%2 == 1 && !isGRPC(in.fields):
		in.mixed, in.plain = true, nil
		return nil, s.begin(h, in.fields)
	case in.mixed && !opens && s.o.Strict && slices.ContainsFunc(in.fields, hpack.HeaderField.IsPseudo):
		return nil, in.reopened(h.stream)
	case in.mixed && !opens:
		// These trailers arrived after their request was answered. gRPC's transport does not support client trailers and would close
		// the connection. Pass RST_STREAM to the transport instead. If the stream is a gRPC call, that frame also ends the call.
		reset := resetFrame(h.stream, http2.ErrCodeStreamClosed)
		return reset, s.reply(reset)
	case in.mixed:
		return headersFrames(h.stream, h.flags.Has(http2.FlagHeadersEndStream), in.fields, defaultTable), nil
	}
	if in.plain = in.plain[:0]; len(block) <= keptBytes && isPlain(block) {
		in.plain = append(in.plain, block...)
	}
	return frames, nil
}

func (in *inbound) decode(block []byte) error {
	if in.fields = in.fields[:0]; cap(in.fields) > keptFields {
		in.fields = nil
	}
	in.size = 0
	if _, err := in.decoder.Write(block); err != nil {
		return err
	}
	if err := in.decoder.Close(); err != nil {
		return err
	}
	if in.size > maxHeaders {
		return errHeaders
	}
	return nil
}

func (in *inbound) add(f hpack.HeaderField) {
	if in.size += f.Size(); in.size <= maxHeaders {
		in.fields = append(in.fields, f)
	}
}

// isPlain reports whether a header block has only references to HPACK tables. A reference is a byte with its highest bit set.
func isPlain(block []byte) bool {
	return !slices.ContainsFunc(block, func(b byte) bool { return b < 0x80 })
}

// blockOf returns the header block in a HEADERS frame and the CONTINUATION frames after it.
func blockOf(frames []byte) ([]byte, error) {
	h := headerOf(frames)
	block, err := unpad(h, frames[frameHeader:frameHeader+h.length])
	if err != nil {
		return nil, err
	}
	if h.flags.Has(http2.FlagHeadersPriority) {
		const priority = 5
		if len(block) < priority {
			return nil, errHeaders
		}
		block = block[priority:]
	}
	rest := frames[frameHeader+h.length:]
	if len(rest) > 0 {
		block = bytes.Clone(block) // copy first, because the appends below would otherwise overwrite the next frames
	}
	for len(rest) > 0 {
		n := frameHeader + headerOf(rest).length
		block = append(block, rest[frameHeader:n]...)
		rest = rest[n:]
	}
	return block, nil
}

// unpad returns the payload of a DATA or HEADERS frame without its padding.
func unpad(h header, payload []byte) ([]byte, error) {
	if !h.flags.Has(http2.FlagDataPadded) { // DATA and HEADERS use the same bit
		return payload, nil
	}
	if len(payload) == 0 || int(payload[0]) >= len(payload) {
		return nil, errPadding
	}
	return payload[1 : len(payload)-int(payload[0])], nil
}

// isGRPC reports whether a request is for gRPC's transport.
func isGRPC(fields []hpack.HeaderField) bool {
	return slices.ContainsFunc(fields, func(f hpack.HeaderField) bool {
		return f.Name == "content-type" && strings.HasPrefix(f.Value, "application/grpc")
	})
}
