package budget

import (
	"context"
	"encoding/binary"
	"sync"
	"time"

	"golang.org/x/net/http2"
)

// These are rough costs in CPU time. Only their proportions matter, apart from the meaning of minRate.
const (
	handshakeCost = time.Millisecond
	callCost      = 40 * time.Microsecond
	transferCost  = 5 * time.Microsecond // of one read or write
	messageCost   = 5 * time.Microsecond
	frameCost     = 2 * time.Microsecond
	byteCost      = time.Nanosecond
)

// CallBytes is about the memory of an open call without its messages: its goroutines, its headers, and what its window lets in.
const CallBytes = 32 << 10

// Meter follows the bytes of one connection, and charges them to a Share. It checks nothing, and takes any bytes.
//
// An HTTP/2 stream holds CallBytes and its largest message. An HTTP/1 connection holds the same, until it is idle.
type Meter struct {
	share *Share

	mu      sync.Mutex
	closed  bool
	held    int64
	request meteredMessage // of HTTP/1

	// These fields are for HTTP/2.
	streams map[uint32]*meteredMessage
	newest  uint32
	in, out frames
}

// NewMeter returns a Meter for a connection that speaks HTTP/1. The caller must call Close.
func (s *Share) NewMeter() *Meter {
	s.Work(context.Background(), handshakeCost)
	return &Meter{share: s}
}

// NewHTTP2Meter is NewMeter for HTTP/2. The Meter must get the client's preface too.
func (s *Share) NewHTTP2Meter() *Meter {
	m := s.NewMeter()
	m.streams, m.in.left = map[uint32]*meteredMessage{}, len(http2.ClientPreface)
	return m
}

// Received is called with bytes that were read, before they are used. It may delay the caller.
func (m *Meter) Received(p []byte) { m.share.Work(context.Background(), m.received(p)) }

// Sending is called with bytes before they are written. It may delay the caller.
func (m *Meter) Sending(p []byte) { m.share.Work(context.Background(), m.sending(p)) }

// Idle is called when the answer to an HTTP/1 request is complete.
func (m *Meter) Idle() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.streams == nil {
		m.hold(-m.held)
		m.request = meteredMessage{}
	}
}

// Close gives back all that the connection holds.
func (m *Meter) Close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.hold(-m.held)
	m.closed = true
}

func (m *Meter) hold(bytes int64) {
	if bytes != 0 && !m.closed {
		m.held += bytes
		m.share.Hold(bytes)
	}
}

func (m *Meter) received(p []byte) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	cost := transferCost + time.Duration(len(p))*byteCost
	if m.streams == nil {
		if m.request.largest == 0 {
			m.hold(CallBytes)
		}
		if m.request.size == 0 {
			cost += 2 * callCost // the request is relayed to gRPC
		}
		m.hold(m.request.grow(len(p)))
		return cost
	}
	for f := &m.in; len(p) > 0; {
		var payload []byte
		var began bool
		if payload, p, began = f.next(p); began {
			cost += frameCost + m.arrived(f)
		}
		if s := m.streams[f.stream]; s != nil && f.kind == http2.FrameData {
			s.opaque = s.opaque || f.flags.Has(http2.FlagDataPadded)
			grown, messages := s.take(payload)
			m.hold(grown)
			cost += time.Duration(messages) * messageCost
		}
	}
	return cost
}

// arrived handles the header of a client's frame, and returns its cost.
func (m *Meter) arrived(f *frames) time.Duration {
	switch {
	case f.kind == http2.FrameHeaders && f.stream > m.newest:
		m.newest, m.streams[f.stream] = f.stream, new(meteredMessage)
		m.hold(CallBytes)
		return callCost
	case f.kind == http2.FrameRSTStream:
		m.end(f.stream)
	}
	return 0
}

func (m *Meter) sending(p []byte) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	cost := transferCost + time.Duration(len(p))*byteCost
	m.request.size = 0
	for f := &m.out; m.streams != nil && len(p) > 0; {
		var began bool
		if _, p, began = f.next(p); !began {
			continue
		}
		cost += frameCost
		// DATA and HEADERS use the same bit for the end of a stream.
		if f.kind == http2.FrameRSTStream || (f.kind == http2.FrameData || f.kind == http2.FrameHeaders) && f.flags.Has(http2.FlagDataEndStream) {
			m.end(f.stream)
		}
	}
	return cost
}

func (m *Meter) end(stream uint32) {
	if s := m.streams[stream]; s != nil {
		m.hold(-CallBytes - s.largest)
		delete(m.streams, stream)
	}
}

// frames splits one direction of a connection into the frames of HTTP/2.
type frames struct {
	header [9]byte
	have   int // bytes of an incomplete header
	left   int // bytes of the payload that are still to come

	kind   http2.FrameType
	flags  http2.Flags
	stream uint32
}

// next takes the first bytes of p: a part of a payload, or a part of a header. began is true if they complete a header.
func (f *frames) next(p []byte) (payload, rest []byte, began bool) {
	if f.left > 0 {
		n := min(f.left, len(p))
		f.left -= n
		return p[:n], p[n:], false
	}
	n := copy(f.header[f.have:], p)
	if f.have += n; f.have < len(f.header) {
		return nil, nil, false
	}
	f.have, f.left = 0, int(binary.BigEndian.Uint32(f.header[:])>>8)
	f.kind, f.flags, f.stream = http2.FrameType(f.header[3]), http2.Flags(f.header[4]), binary.BigEndian.Uint32(f.header[5:])&^(1<<31)
	return nil, p[n:], true
}

// meteredMessage follows the messages of one stream. In gRPC each has a prefix: 0 or 1, and four bytes of length.
type meteredMessage struct {
	size, largest int64 // bytes that have arrived
	left          int64
	prefix        [5]byte
	have          uint8
	// opaque is set if the stream does not look like gRPC. All the rest then counts as one message.
	opaque bool
}

// take returns by how much the largest message has grown with p, and how many messages have begun.
func (s *meteredMessage) take(p []byte) (grown int64, begun int) {
	for len(p) > 0 {
		n := len(p)
		switch {
		case s.opaque:
			grown += s.grow(n)
		case s.left > 0:
			n = int(min(s.left, int64(n)))
			s.left -= int64(n)
			grown += s.grow(n)
		default:
			n = copy(s.prefix[s.have:], p)
			if s.have += uint8(n); int(s.have) == len(s.prefix) {
				s.have, s.size, s.left, s.opaque = 0, 0, int64(binary.BigEndian.Uint32(s.prefix[1:])), s.prefix[0] > 1
				begun++
			}
		}
		p = p[n:]
	}
	return grown, begun
}

func (s *meteredMessage) grow(n int) (grown int64) {
	s.size += int64(n)
	grown = max(s.size-s.largest, 0)
	s.largest += grown
	return grown
}
