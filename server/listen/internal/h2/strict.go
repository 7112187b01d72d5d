package h2

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"time"

	"golang.org/x/net/http2"
)

// gRPC's transport ignores many violations of HTTP/2. etcd serves TLS with net/http, which reports them. This file adds those checks
// for Options.Strict. A check that fails returns an http2.ConnectionError, and Read then calls Shared.hangUp.

var (
	errProtocol    = http2.ConnectionError(http2.ErrCodeProtocol)
	errFlowControl = http2.ConnectionError(http2.ErrCodeFlowControl)
)

// hangUpTime bounds the wait for a client to take a GOAWAY frame.
const hangUpTime = time.Second

// checkHeader checks what the header of any frame shows.
func (in *inbound) checkHeader(h header) error {
	switch h.kind {
	case http2.FrameData, http2.FrameRSTStream, http2.FrameWindowUpdate:
		if h.stream > in.newest { // the stream is idle
			return errProtocol
		}
	case http2.FramePushPromise:
		return errProtocol
	}
	return nil
}

// checkPayload checks a frame that is inspected.
func (s *Shared) checkPayload(h header, payload []byte) error {
	switch h.kind {
	case http2.FrameSettings:
		for ; len(payload) >= 6; payload = payload[6:] {
			setting := http2.Setting{ID: http2.SettingID(binary.BigEndian.Uint16(payload)), Val: binary.BigEndian.Uint32(payload[2:])}
			if err := setting.Valid(); err != nil {
				return err
			}
		}
	case http2.FramePriority:
		return checkPriority(h, payload)
	case http2.FrameHeaders:
		if block, err := unpad(h, payload[:h.length]); err == nil && h.flags.Has(http2.FlagHeadersPriority) {
			return checkPriority(h, block)
		}
	case http2.FrameWindowUpdate:
		if len(payload) == 4 {
			return s.checkWindow(h.stream, int64(uint31(payload)))
		}
	}
	return nil
}

// checkPriority refuses a stream that depends on itself.
func checkPriority(h header, priority []byte) error {
	if len(priority) >= 4 && uint31(priority) == h.stream {
		return errProtocol
	}
	return nil
}

// checkWindow refuses an update that would make a send window too large.
func (s *Shared) checkWindow(stream uint32, more int64) error {
	s.mu.Lock()
	r := s.requests[stream]
	connection := stream == 0 && s.window+more > math.MaxInt32
	request := r != nil && r.window+more > math.MaxInt32 && len(s.settings) == 0 // pending SETTINGS may still shrink the window
	s.mu.Unlock()
	switch {
	case connection:
		return errFlowControl
	case request:
		return r.refuse(http2.ErrCodeFlowControl)
	}
	return nil
}

func uint31(p []byte) uint32 { return binary.BigEndian.Uint32(p) &^ (1 << 31) }

// endedStreams holds the last streams on which the client has stopped sending. Frames on older streams are ignored.
type endedStreams struct {
	streams [16]uint32
	next    int
}

// record notes whether a frame is the client's last on its stream.
func (e *endedStreams) record(h header) {
	ends := (h.kind == http2.FrameData || h.kind == http2.FrameHeaders) && h.flags.Has(http2.FlagDataEndStream) // both use the same bit
	if ends || h.kind == http2.FrameRSTStream {
		e.streams[e.next] = h.stream
		e.next = (e.next + 1) % len(e.streams)
	}
}

func (e *endedStreams) has(stream uint32) bool {
	return stream != 0 && slices.Contains(e.streams[:], stream)
}

// inspectStrictly is like inspect, with the checks of this file.
func (s *Shared) inspectStrictly(frame []byte) ([]byte, error) {
	h := headerOf(frame)
	if err := s.checkPayload(h, frame[frameHeader:]); err != nil {
		return nil, err
	}
	if h.kind == http2.FrameData && s.in.ended.has(h.stream) {
		if r := s.exchange(h.stream); r != nil {
			r.reset()
		}
		// The transport needs the frame for the connection's window, and the reset in case the stream is a gRPC call.
		reset := resetFrame(h.stream, http2.ErrCodeStreamClosed)
		return slices.Concat(frame, reset), s.reply(reset)
	}
	defer s.in.ended.record(h)
	return s.inspect(frame)
}

// reopened returns the error for a request on a stream that is not new.
func (in *inbound) reopened(stream uint32) error {
	if in.ended.has(stream) {
		return http2.ConnectionError(http2.ErrCodeStreamClosed)
	}
	return errProtocol
}

// hangUp tells the client why its frames end the connection. It returns when that is written, or after hangUpTime.
func (s *Shared) hangUp(why error) {
	code, ok := errors.AsType[http2.ConnectionError](why)
	switch {
	case errors.Is(why, errHeaders), errors.Is(why, errPadding):
		code = errProtocol
	case !ok:
		return
	}
	defer time.AfterFunc(hangUpTime, func() { s.end() }).Stop()
	s.mu.Lock()
	defer s.mu.Unlock()
	// Any stream up to the last one may have been served. HTTP/2 forbids raising that number after an earlier GOAWAY.
	s.last = min(s.last, s.in.newest)
	s.add(frameOf(http2.FrameGoAway, 0, 0, binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, s.last), uint32(code))))
	for (len(s.outbox) > 0 || s.writing) && s.ctx.Err() == nil {
		s.changed.Wait()
	}
}
