package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
)

// Staller is a proxy that can stop answering at an upload. It does not support TLS.
type Staller struct {
	*httptest.Server
	state atomic.Int32
}

// The states of a Staller.
const (
	passing = iota
	awaitsUpload
	hanging
)

// Staller returns a proxy that passes all requests on until Stall is called. The caller closes it.
func (s *Server) Staller() *Staller {
	p, proxy := &Staller{}, s.proxy()
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut {
			p.state.CompareAndSwap(awaitsUpload, hanging)
		}
		if !p.Hanging() {
			proxy.ServeHTTP(w, r)
			return
		}
		_, _ = io.Copy(io.Discard, r.Body) // net/http notices a closed connection only after the body
		<-r.Context().Done()
	}))
	return p
}

// Stall makes the next upload hang, and all requests after it. They never reach the server.
func (p *Staller) Stall() { p.state.Store(awaitsUpload) }

// Resume lets new requests pass again.
func (p *Staller) Resume() { p.state.Store(passing) }

// Hanging reports whether an upload has arrived since Stall.
func (p *Staller) Hanging() bool { return p.state.Load() == hanging }
