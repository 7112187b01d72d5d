package h2

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"math"
	"net"
	"net/http"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Shared is an HTTP/2 connection that may carry both gRPC calls and other requests.
//
// gRPC's transport is faster than net/http, so it serves the connection. But the transport rejects non-gRPC requests.
// This type removes them from the transport's input and passes them to an http.Handler. The responses are written between the
// transport's frames. Pure gRPC traffic stays cheap: this type parses frame headers, but not DATA payloads or cached header blocks.
//
// Invariants ("response" means a response of the http.Handler):
//
//  1. The transport sees every client frame, except the HEADERS of non-gRPC requests, the PINGs answered here, and some window
//     updates (see 3). It ignores the other frames of a non-gRPC request, but still refills the connection's receive window for them.
//  2. Only the transport and the client use the HPACK tables. Responses are encoded without them. The transport does not see the
//     table updates in non-gRPC headers. So after the first non-gRPC request, gRPC headers are re-encoded without tables.
//  3. Responses and the transport together stay within the connection's send window. The transport does not know how much of it the
//     responses use. So Shared.borrowed counts the response bytes, and Read subtracts them from the client's next window updates.
//     Until those arrive, the transport may pass more data to Write than the window allows. The excess waits in Shared.delayed.
//  4. A response frame is never written inside a frame or a header block of the transport.
//  5. Responses and the transport write alternately, so neither starves.
//  6. Read waits only for data from the client, except in hangUp. Write never waits for the send window. If Write waited, the transport would
//     stop reading once its own queue was full. The transport would then never see the window update.
type Shared struct {
	net.Conn
	o  Options
	in inbound // belongs to the goroutine that reads

	ctx    context.Context // ends with the connection
	cancel context.CancelFunc
	part   []byte // an incomplete frame from the transport; belongs to the goroutine that calls Write

	mu        sync.Mutex
	changed   *sync.Cond           // signals a change of any field below
	writing   bool                 // a goroutine is writing to the connection
	writeNext bool                 // Shared.Write is waiting to write, and has priority over Shared.flush
	left      int                  // unwritten bytes of the transport's current frame
	inBlock   bool                 // the transport's next frame continues a header block
	outbox    []byte               // frames to be written before the transport's next frame
	replies   int                  // bytes that Shared.Read has added to outbox, as replies to client frames
	delayed   []byte               // the transport's frames that are waiting for room in the send window
	flushing  bool                 // Shared.flush is running
	window    int64                // the connection's send window, in bytes
	borrowed  int64                // bytes of responses, still to be subtracted from the client's window updates
	settings  [][]byte             // the client's SETTINGS that the transport has not acknowledged
	initial   int64                // initial send window of a new stream, in bytes
	table     uint32               // smallest HPACK table that the client has asked for
	requests  map[uint32]*exchange // requests that are not gRPC, by stream
	newest    uint32               // highest non-gRPC stream; 0 if there was none
	last      uint32               // the last-stream ID sent in GOAWAY; math.MaxUint32 before any GOAWAY
	draining  bool                 // the transport has called Close; non-gRPC requests may still run
	broken    bool                 // reading has ended: the connection failed, or the client closed it
}

// Options configures the serving of non-gRPC requests.
type Options struct {
	Handler http.Handler
	// TLS becomes Request.TLS. It is nil without TLS.
	TLS *tls.ConnectionState
	// MaxRequests bounds the concurrent requests.
	MaxRequests uint32
	// AnswerPings makes the shared connection answer the client's PINGs itself, and hide them from gRPC's transport.
	// Otherwise the transport would disconnect a client that pings too often.
	AnswerPings bool
	// Strict adds the checks of strict.go.
	Strict bool
	// Linger is how long requests may continue after gRPC's transport calls Close.
	// The requests are aborted earlier if the context StopDeadline ends.
	Linger       time.Duration
	StopDeadline context.Context
}

const (
	// frameHeader is the size of a frame's header.
	frameHeader = 9
	// maxFrame is HTTP/2's default maximum frame size. This server never changes it.
	maxFrame = 16 << 10
	// defaultWindow is the initial window of a connection and of a stream.
	defaultWindow = 65535
	// defaultTable is the initial size of an HPACK table.
	defaultTable = 4096
	// maxReplies bounds the bytes of replies queued for a client that does not read.
	maxReplies = 64 << 10
	// maxDelayed bounds the bytes of delayed non-DATA frames. The client's window already bounds DATA.
	maxDelayed = 1 << 20
)

// Share returns the connection to give to gRPC's transport. The next bytes of c must be the client's preface.
func Share(c net.Conn, o Options) *Shared {
	s := &Shared{
		Conn: c, o: o,
		window: defaultWindow, initial: defaultWindow, table: defaultTable,
		requests: map[uint32]*exchange{}, last: math.MaxUint32,
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.changed = sync.NewCond(&s.mu)
	s.in.skip = len(http2.ClientPreface)
	s.in.decoder = hpack.NewDecoder(defaultTable, s.in.add)
	return s
}

// TLS returns Options.TLS.
func (s *Shared) TLS() *tls.ConnectionState { return s.o.TLS }

// Write writes the transport's frames, interleaved with responses.
func (s *Shared) Write(p []byte) (int, error) {
	size := len(p)
	if len(s.part) > 0 {
		p = append(s.part, p...)
		s.part = nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for answered := false; len(p) > 0; {
		for s.writing && s.ctx.Err() == nil {
			s.writeNext = true
			s.changed.Wait()
		}
		s.writeNext = false
		if s.ctx.Err() != nil {
			return 0, net.ErrClosed
		}
		var now []byte
		if !answered { // alternate between queued frames and p, so that endless HTTP responses cannot starve gRPC
			now = s.due()
		}
		if answered = len(now) > 0; !answered {
			if len(s.delayed) == 0 {
				now = s.allowed(p)
			}
			n := len(now)
			if n == 0 { // the frame is incomplete or must be delayed
				if n = frameSize(p); n > len(p) {
					s.part = append(s.part, p...)
					break
				}
				if now = s.delay(p[:n]); int64(len(s.delayed)) > s.window+s.borrowed+maxDelayed {
					return 0, errFlood
				}
			}
			p = p[n:]
		}
		if len(now) > 0 {
			if err := s.write(now); err != nil {
				return 0, err
			}
		}
	}
	return size, nil
}

// write writes p to the connection, and releases s.mu meanwhile. The caller must hold s.mu, and s.writing must be false.
func (s *Shared) write(p []byte) error {
	s.writing = true
	s.mu.Unlock()
	_, err := s.Conn.Write(p)
	s.mu.Lock()
	s.writing = false
	s.changed.Broadcast()
	return err
}

// due removes and returns the queued frames that may be written now. s.outbox has priority over s.delayed.
func (s *Shared) due() []byte {
	if s.left > 0 || s.inBlock {
		return nil
	}
	now := s.outbox
	if s.outbox, s.replies = nil, 0; len(now) == 0 && len(s.delayed) > 0 {
		if now = s.allowed(s.delayed); len(now) == 0 {
			return s.split()
		}
		if s.delayed = s.delayed[len(now):]; len(s.delayed) == 0 {
			s.delayed = nil
		}
	}
	return now
}

// split dequeues as much of the first delayed DATA frame as the send window allows.
// Waiting until the whole frame fits could hang: some clients send a window update only when the window is used up.
func (s *Shared) split() []byte {
	n := int(s.window)
	if n <= 0 {
		return nil
	}
	h := headerOf(s.delayed)
	now := frameOf(h.kind, 0, h.stream, s.delayed[frameHeader:frameHeader+n])
	s.delayed = s.delayed[n:]
	h.length -= n
	h.append(s.delayed[:0])
	s.window = 0
	return now
}

// allowed returns the prefix of p that may be written now. p holds frames of gRPC's transport.
// The caller must write that prefix, because the send window and the other state in s already count it as sent.
func (s *Shared) allowed(p []byte) []byte {
	for i := 0; i < len(p); {
		if s.left > 0 {
			n := min(s.left, len(p)-i)
			s.left -= n
			i += n
			continue
		}
		if len(p)-i < frameHeader || i > 0 && !s.inBlock && len(s.outbox) > 0 {
			return p[:i]
		}
		h := headerOf(p[i:])
		switch h.kind {
		case http2.FrameData:
			if int64(h.length) > s.window {
				return p[:i]
			}
			s.window -= int64(h.length)
		case http2.FrameHeaders, http2.FrameContinuation:
			s.inBlock = !h.flags.Has(http2.FlagHeadersEndHeaders)
		case http2.FrameSettings:
			if h.flags.Has(http2.FlagSettingsAck) && len(s.settings) > 0 {
				s.apply(s.settings[0])
				s.settings = s.settings[1:]
			}
		case http2.FrameGoAway:
			if i > 0 || len(p) < frameHeader+h.length {
				return p[:i]
			}
			return s.goAway(p[:frameHeader+h.length])
		}
		s.left = frameHeader + h.length
	}
	return p
}

// delay queues one of the transport's frames until the send window has room, and returns nil.
// The client may be waiting for a WINDOW_UPDATE or PING frame, so delay returns such a frame for immediate writing instead.
func (s *Shared) delay(frame []byte) []byte {
	if kind := headerOf(frame).kind; kind == http2.FrameWindowUpdate || kind == http2.FramePing {
		return frame
	}
	s.delayed = append(s.delayed, frame...)
	s.startFlush()
	return nil
}

// add queues frames ahead of the transport's next frame. The caller must hold s.mu.
func (s *Shared) add(frames []byte) {
	s.outbox = append(s.outbox, frames...)
	s.startFlush()
}

// reply queues a reply to a client frame. It fails if too many replies are queued.
func (s *Shared) reply(frame []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.replies += len(frame); s.replies > maxReplies {
		return errFlood
	}
	s.add(frame)
	return nil
}

func (s *Shared) startFlush() {
	if s.flushing {
		s.changed.Broadcast()
		return
	}
	s.flushing = true
	go s.flush()
}

// flush writes queued frames until s.outbox and s.delayed are empty.
// Shared.Write has priority over flush, so frequent calls of Write could starve this loop. Therefore Write also drains these queues.
func (s *Shared) flush() {
	s.mu.Lock()
	for s.ctx.Err() == nil && (s.writing || len(s.outbox) > 0 || len(s.delayed) > 0) {
		var now []byte
		if !s.writing && !s.writeNext {
			now = s.due()
		}
		if len(now) == 0 {
			s.changed.Wait()
		} else if s.write(now) != nil {
			s.cancel()
		}
	}
	s.flushing = false
	closable := s.closable()
	s.mu.Unlock()
	if closable {
		s.end()
	}
}

// closable reports whether the connection is no longer needed.
func (s *Shared) closable() bool {
	return s.ctx.Err() != nil || s.draining && (s.broken || len(s.requests) == 0 && !s.flushing)
}

// apply updates the stream windows and the HPACK table size for non-gRPC responses from the client's SETTINGS.
func (s *Shared) apply(settings []byte) {
	for ; len(settings) >= 6; settings = settings[6:] {
		value := binary.BigEndian.Uint32(settings[2:])
		switch http2.SettingID(binary.BigEndian.Uint16(settings)) {
		case http2.SettingInitialWindowSize:
			for _, r := range s.requests {
				r.window += int64(value) - s.initial
			}
			s.initial = int64(value)
		case http2.SettingHeaderTableSize:
			s.table = min(s.table, value) // keep the smallest size, as the HPACK encoder of gRPC's transport does
		}
	}
}

// goAway returns the transport's GOAWAY frame, with the last stream ID raised to include the non-gRPC requests.
// Streams above that ID must not be served, because the client may retry them on another connection.
func (s *Shared) goAway(frame []byte) []byte {
	s.last = max(binary.BigEndian.Uint32(frame[frameHeader:]), s.newest)
	frame = bytes.Clone(frame)
	binary.BigEndian.PutUint32(frame[frameHeader:], s.last)
	return frame
}

// Close is called by the transport. The connection stays open for up to s.o.Linger, so that running non-gRPC requests can finish.
func (s *Shared) Close() error {
	s.mu.Lock()
	if s.draining {
		s.mu.Unlock()
		return net.ErrClosed
	}
	s.draining = true
	for _, settings := range s.settings { // apply the pending SETTINGS now, because the transport will never acknowledge them
		s.apply(settings)
	}
	s.settings = nil
	s.changed.Broadcast()
	closable := s.closable()
	if !closable {
		// The stopped transport may have ignored DATA frames without refilling the receive window. So refill the window here.
		s.add(windowFrame(0, defaultWindow))
	}
	s.mu.Unlock()
	if closable {
		return s.end()
	}
	ctx, cancel := context.WithTimeout(s.o.StopDeadline, s.o.Linger)
	context.AfterFunc(s.ctx, cancel)
	context.AfterFunc(ctx, func() { s.end() })
	return nil
}

// end closes the connection and everything that belongs to it.
func (s *Shared) end() error {
	s.cancel()
	err := s.Conn.Close()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changed.Broadcast()
	for _, r := range s.requests {
		r.body.Broadcast()
	}
	return err
}
