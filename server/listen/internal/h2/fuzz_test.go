package h2

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// FuzzFrames sends any bytes after the preface, unlike FuzzSort, whose frames are valid. Reading must end, and pass on a bounded amount.
func FuzzFrames(f *testing.F) {
	request := func(stream uint32, contentType string) []byte {
		return headersFrames(stream, false, []hpack.HeaderField{
			{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: "/a?b"},
			{Name: "content-type", Value: contentType}, {Name: "content-length", Value: "2"},
		}, defaultTable)
	}
	frames := slices.Concat(
		frameOf(http2.FrameSettings, 0, 0, []byte{0, 4, 0, 1, 0, 0}), request(1, "application/grpc"), request(3, "application/json"),
		frameOf(http2.FrameData, http2.FlagDataPadded|http2.FlagDataEndStream, 3, []byte("\x01{}\x00")), windowFrame(3, 10), windowFrame(0, 10),
		frameOf(http2.FramePriority, 0, 1, make([]byte, 5)), frameOf(http2.FramePing, 0, 0, make([]byte, 8)), resetFrame(3, http2.ErrCodeCancel),
		frameOf(http2.FrameHeaders, http2.FlagHeadersPriority|http2.FlagHeadersPadded, 5, []byte("\x01\x00\x00\x00\x00\x10\x82\x00")),
		frameOf(http2.FrameContinuation, http2.FlagContinuationEndHeaders, 5, []byte("\x86\x84")),
	)
	f.Add(frames, []byte{}, true)
	f.Add(frames, []byte{2, 3}, false)
	echo := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) })
	f.Fuzz(func(t *testing.T, frames, cuts []byte, strict bool) {
		sent := append([]byte(http2.ClientPreface), frames...)
		s := Share(&cutConn{rest: sent, cuts: cuts},
			Options{Handler: echo, MaxRequests: 10, Strict: strict, AnswerPings: strict, StopDeadline: t.Context()})
		defer s.end()
		// One byte of HPACK can stand for a field as large as the table.
		limit := int64(len(sent)) * defaultTable
		var got bytes.Buffer
		if n, _ := got.ReadFrom(io.LimitReader(s, limit)); n == limit {
			t.Errorf("%d bytes became at least %d", len(sent), n)
		}
	})
}
