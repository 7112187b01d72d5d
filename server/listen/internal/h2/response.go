package h2

import (
	"net/http"
	"net/textproto"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// response is the http.ResponseWriter of an exchange. Like net/http, the writer adds default header fields such as Date.
type response struct {
	r        *exchange
	head     bool        // the request is HEAD
	header   http.Header // modified by the handler
	status   int         // 0 until the handler has set it
	fields   http.Header // a copy of response.header, taken when the status was set
	sent     bool        // the header is sent
	unsent   []byte      // bytes that the handler has written, still to be sent
	trailers []string    // names of the fields that follow the body
	err      error       // why the response cannot be sent
	deadline *time.Timer // resets the stream; guarded by Shared.mu
}

func (w *response) Header() http.Header { return w.header }

func (w *response) WriteHeader(status int) {
	switch {
	case w.status != 0:
	case status >= 100 && status < 200:
		w.write(fieldsOf(status, w.header), nil, false)
	default:
		w.status, w.fields = status, w.header.Clone()
	}
}

func (w *response) Write(p []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	if w.status == http.StatusNoContent || w.status == http.StatusNotModified {
		return 0, http.ErrBodyNotAllowed
	}
	w.unsent = append(w.unsent, p...)
	if len(w.unsent) >= maxFrame {
		w.send(false)
	}
	return len(p), w.err
}

// Flush sends what was written.
func (w *response) Flush() { w.send(false) }

// SetWriteDeadline serves http.ResponseController. As in net/http, the stream is reset when the deadline passes.
func (w *response) SetWriteDeadline(deadline time.Time) error {
	r := w.r
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	if w.deadline != nil {
		w.deadline.Stop()
	}
	if deadline.IsZero() {
		return nil
	}
	w.deadline = time.AfterFunc(time.Until(deadline), func() {
		r.s.mu.Lock()
		running := r.s.requests[r.stream] == r
		r.s.mu.Unlock()
		if running {
			r.abort(http2.ErrCodeInternal)
			r.reset()
		}
	})
	return nil
}

// send sends what the handler has written. If last is true, the call also ends the response.
func (w *response) send(last bool) {
	w.WriteHeader(http.StatusOK)
	body, begins := w.unsent, !w.sent
	w.unsent, w.sent = nil, true
	var fields, trailers []hpack.HeaderField
	if begins {
		w.complete(body, last)
		fields = fieldsOf(w.status, w.fields)
	}
	if w.head {
		w.write(fields, nil, begins)
		return
	}
	if last {
		trailers = w.after()
	}
	w.write(fields, body, last && len(trailers) == 0)
	w.write(trailers, nil, len(trailers) > 0)
}

func (w *response) write(fields []hpack.HeaderField, body []byte, last bool) {
	if w.err == nil {
		w.err = w.r.send(fields, body, last)
	}
}

// complete adds the default header fields and records the declared trailers.
func (w *response) complete(body []byte, whole bool) {
	h := w.fields
	if h.Get("Content-Length") == "" && whole && (len(body) > 0 || !w.head) && w.status != http.StatusNoContent && w.status != http.StatusNotModified {
		h.Set("Content-Length", strconv.Itoa(len(body)))
	}
	if _, found := h["Content-Type"]; !found && h.Get("Content-Encoding") == "" && len(body) > 0 {
		h.Set("Content-Type", http.DetectContentType(body))
	}
	if _, found := h["Date"]; !found {
		h.Set("Date", time.Now().UTC().Format(http.TimeFormat))
	}
	for _, list := range h["Trailer"] {
		for name := range strings.SplitSeq(list, ",") {
			w.trailers = append(w.trailers, textproto.CanonicalMIMEHeaderKey(strings.TrimSpace(name)))
		}
	}
}

// after returns the trailers: the fields declared in the Trailer header or prefixed with http.TrailerPrefix.
func (w *response) after() []hpack.HeaderField {
	h := http.Header{}
	for name, values := range w.header {
		if name, prefixed := strings.CutPrefix(name, http.TrailerPrefix); prefixed || slices.Contains(w.trailers, name) {
			h[name] = values
		}
	}
	return fieldsOf(0, h)
}

// fieldsOf converts h to HTTP/2 header fields. It lowercases the names and drops the connectionFields.
func fieldsOf(status int, h http.Header) []hpack.HeaderField {
	var fields []hpack.HeaderField
	if status > 0 {
		fields = append(fields, hpack.HeaderField{Name: ":status", Value: strconv.Itoa(status)})
	}
	for name, values := range h {
		name = strings.ToLower(name)
		if slices.Contains(connectionFields, name) || strings.HasPrefix(name, "trailer:") {
			continue
		}
		for _, v := range values {
			fields = append(fields, hpack.HeaderField{Name: name, Value: v})
		}
	}
	return fields
}

// connectionFields are the header fields that HTTP/2 forbids.
var connectionFields = []string{"connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade"}
