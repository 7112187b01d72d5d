package h2

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// maxUnread bounds the buffered part of a request body. gRPC's transport never grants a stream a larger window.
const maxUnread = 16 << 20

// minUpdate is how many body bytes the handler reads before a window update is sent. This avoids an update for every tiny read.
// The value is far below the smallest stream window, so the delayed update never blocks the client.
const minUpdate = 4 << 10

// exchange is a non-gRPC request on a shared connection, with its response. An exchange is also the request's Body.
type exchange struct {
	s      *Shared
	stream uint32
	cancel context.CancelFunc

	// s.mu guards the fields below.
	body      *sync.Cond // wakes only this stream's reader, when r.unread, r.bodyEnded, r.closed or r.wasReset changes
	window    int64      // the stream's send window, in bytes
	unread    []byte     // body bytes received but not yet read
	bodyEnded bool       // the client has sent the whole body
	closed    bool       // the handler has closed the body
	wasReset  bool       // the stream was reset, by either side
	length    int64      // body bytes still expected; negative if unknown
	unacked   int        // bytes read since the last window update
}

// begin starts to serve a request, or refuses it.
func (s *Shared) begin(h header, fields []hpack.HeaderField) error {
	ctx, cancel := context.WithCancel(s.ctx)
	r := &exchange{s: s, stream: h.stream, cancel: cancel, body: sync.NewCond(&s.mu), bodyEnded: h.flags.Has(http2.FlagHeadersEndStream)}
	req, err := r.decode(ctx, fields)
	if err != nil {
		cancel()
		return s.reply(resetFrame(h.stream, http2.ErrCodeProtocol))
	}
	s.mu.Lock()
	busy := uint32(len(s.requests)) >= s.o.MaxRequests || s.draining || h.stream > s.last
	if !busy {
		r.window = s.initial
		s.requests[h.stream] = r
		s.newest = h.stream
	}
	s.mu.Unlock()
	if busy {
		cancel()
		return s.reply(resetFrame(h.stream, http2.ErrCodeRefusedStream))
	}
	go r.serve(req)
	return nil
}

var (
	errMalformed = errors.New("malformed request")
	errGone      = errors.New("the request was cancelled or its connection closed")
)

// decode returns the request that the fields describe, as net/http would.
func (r *exchange) decode(ctx context.Context, fields []hpack.HeaderField) (*http.Request, error) {
	pseudo, header, err := split(fields)
	if err != nil {
		return nil, err
	}
	target, err := url.ParseRequestURI(pseudo[":path"])
	if err != nil || pseudo[":method"] == "" || pseudo[":scheme"] == "" {
		return nil, errMalformed
	}
	r.length = -1
	if length, err := strconv.ParseUint(header.Get("Content-Length"), 10, 63); err == nil {
		r.length = int64(length)
	}
	req := &http.Request{
		Method: pseudo[":method"], URL: target, RequestURI: pseudo[":path"], Header: header,
		Proto: "HTTP/2.0", ProtoMajor: 2, RemoteAddr: r.s.RemoteAddr().String(), TLS: r.s.o.TLS,
		Body: r, ContentLength: r.length,
	}
	if r.bodyEnded {
		req.Body, req.ContentLength = http.NoBody, 0
	}
	req.Host = cmp.Or(pseudo[":authority"], header.Get("Host"))
	header.Del("Host")
	if cookies := header["Cookie"]; len(cookies) > 1 {
		header.Set("Cookie", strings.Join(cookies, "; "))
	}
	return req.WithContext(ctx), nil
}

// split separates a request's pseudo-header fields from its regular fields. It returns an error for a field that HTTP/2 forbids.
func split(fields []hpack.HeaderField) (map[string]string, http.Header, error) {
	pseudo := map[string]string{}
	header := http.Header{}
	for _, f := range fields {
		_, again := pseudo[f.Name]
		switch {
		case f.IsPseudo():
			if again || len(header) > 0 || !slices.Contains([]string{":method", ":scheme", ":authority", ":path"}, f.Name) {
				return nil, nil, errMalformed
			}
			pseudo[f.Name] = f.Value
			continue
		case f.Name != strings.ToLower(f.Name), !httpguts.ValidHeaderFieldName(f.Name), !httpguts.ValidHeaderFieldValue(f.Value),
			f.Name == "te" && f.Value != "trailers", slices.Contains(connectionFields, f.Name):
			return nil, nil, errMalformed
		}
		header.Add(f.Name, f.Value)
	}
	return pseudo, header, nil
}

func (r *exchange) serve(req *http.Request) {
	defer r.finish()
	defer func() {
		if recover() != nil { // as in net/http, a handler's panic ends only its own request
			r.abort(http2.ErrCodeInternal)
		}
	}()
	w := &response{r: r, head: req.Method == http.MethodHead, header: http.Header{}}
	if strings.EqualFold(req.Header.Get("Expect"), "100-continue") {
		req.Header.Del("Expect")
		w.WriteHeader(http.StatusContinue)
	}
	r.s.o.Handler.ServeHTTP(w, req)
	w.send(true)
	if !r.awaitEnd() {
		r.abort(http2.ErrCodeNo) // the rest of the body is not needed
	}
}

// A response may end before the request body does, and the server then resets the stream. But some clients report that reset as an
// error. So if at most restBytes of the body are missing, the server first waits up to restTime for those bytes.
const (
	restBytes = 32 << 10
	restTime  = time.Second
)

// awaitEnd waits for the rest of the body if at most restBytes are missing. It reports whether the client has sent the whole body.
func (r *exchange) awaitEnd() bool {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	if r.bodyEnded || r.length < 0 || r.length > restBytes {
		return r.bodyEnded
	}
	r.closed, r.unread = true, nil
	late := false
	timer := time.AfterFunc(restTime, func() {
		r.s.mu.Lock()
		defer r.s.mu.Unlock()
		late = true
		r.body.Broadcast()
	})
	defer timer.Stop()
	for !r.bodyEnded && !r.wasReset && !late && r.s.ctx.Err() == nil {
		r.body.Wait()
	}
	return r.bodyEnded
}

// abort resets the stream, unless it is already reset.
func (r *exchange) abort(code http2.ErrCode) {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	if !r.wasReset {
		r.wasReset = true
		r.body.Broadcast()
		r.s.add(resetFrame(r.stream, code))
	}
}

// reset cancels the request. It marks the stream first: the cancellation wakes the handler, whose response must not be sent.
func (r *exchange) reset() {
	r.s.mu.Lock()
	r.wasReset = true
	r.body.Broadcast()
	r.s.changed.Broadcast()
	r.s.mu.Unlock()
	r.cancel()
}

// refuse cancels the request and sends RST_STREAM. It is called when the client violates the HTTP/2 protocol.
func (r *exchange) refuse(code http2.ErrCode) error {
	r.reset()
	return r.s.reply(resetFrame(r.stream, code))
}

// finish removes r from s.requests. It closes the connection if r was the last request and gRPC's transport has called Close.
func (r *exchange) finish() {
	r.cancel()
	r.s.mu.Lock()
	delete(r.s.requests, r.stream)
	closable := r.s.closable()
	r.s.mu.Unlock()
	if closable {
		r.s.end()
	}
}

// send sends the header fields, if any, and then p. The call blocks on flow control. If last is true, the response ends after p.
func (r *exchange) send(fields []hpack.HeaderField, p []byte, last bool) error {
	s := r.s
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(fields) > 0 || len(p) > 0 || last {
		// Wait until gRPC's transport has acknowledged the client's SETTINGS. Also wait while s.outbox is full.
		wait := len(s.settings) > 0 || len(s.outbox) >= maxFrame
		n := min(int64(len(p)), s.window, r.window, maxFrame)
		switch {
		case r.wasReset || s.ctx.Err() != nil:
			return errGone
		case !wait && len(fields) > 0:
			ends := last && len(p) == 0
			s.add(headersFrames(r.stream, ends, fields, s.table))
			fields, last = nil, last && !ends
		case !wait && (len(p) == 0 || n > 0 && len(s.delayed) == 0):
			n = max(n, 0)
			flags := http2.Flags(0)
			if last && n == int64(len(p)) {
				flags, last = http2.FlagDataEndStream, false
			}
			s.add(frameOf(http2.FrameData, flags, r.stream, p[:n]))
			s.window -= n
			s.borrowed += n
			r.window -= n
			p = p[n:]
		default:
			s.changed.Wait()
		}
	}
	return nil
}

// receive handles a DATA frame.
func (r *exchange) receive(h header, payload []byte) error {
	data, err := unpad(h, payload)
	if err != nil {
		return err
	}
	s := r.s
	s.mu.Lock()
	if s.draining && len(payload) > 0 {
		s.add(windowFrame(0, len(payload))) // refill the connection's window here, because gRPC's transport has stopped
	}
	late, full := r.bodyEnded, len(r.unread)+len(data) > maxUnread
	ends, announced := h.flags.Has(http2.FlagDataEndStream), r.length >= 0
	r.length -= int64(len(data))
	wrong := announced && (r.length < 0 || ends && r.length > 0)
	if !late && !full && !wrong {
		if !r.closed {
			r.unread = append(r.unread, data...)
		}
		r.bodyEnded = ends
		r.body.Broadcast()
	}
	s.mu.Unlock()
	switch padding := len(payload) - len(data); {
	case late:
		return r.refuse(http2.ErrCodeStreamClosed)
	case full:
		return r.refuse(http2.ErrCodeFlowControl)
	case wrong:
		return r.refuse(http2.ErrCodeProtocol)
	case padding > 0:
		return s.reply(windowFrame(r.stream, padding))
	}
	return nil
}

// Read reads the request body. It sends a window update after every minUpdate bytes.
func (r *exchange) Read(p []byte) (int, error) {
	s := r.s
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(r.unread) == 0 && !r.bodyEnded && !r.closed && !r.wasReset && s.ctx.Err() == nil {
		r.body.Wait()
	}
	n := copy(p, r.unread)
	if r.unread = r.unread[n:]; len(r.unread) == 0 {
		r.unread = nil
	}
	if r.unacked += n; r.unacked >= minUpdate && !r.bodyEnded {
		s.add(windowFrame(r.stream, r.unacked))
		r.unacked = 0
	}
	switch {
	case n == 0 && len(p) > 0 && r.bodyEnded:
		return 0, io.EOF
	case n == 0 && len(p) > 0:
		return 0, errGone
	}
	return n, nil
}

// Close drops the rest of the body.
func (r *exchange) Close() error {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	r.closed, r.unread = true, nil
	r.body.Broadcast()
	return nil
}
