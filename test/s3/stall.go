package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
)

// Staller is a proxy that can hang from the middle of a backup on. It does not support TLS.
type Staller struct {
	*httptest.Server
	stalling atomic.Bool
	hanging  atomic.Bool
}

// Staller returns a proxy that passes all requests on until Stall is called. The caller closes it.
func (s *Server) Staller() *Staller {
	p, proxy := &Staller{}, s.proxy()
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && p.stalling.Load() {
			p.hanging.Store(true)
		}
		if !p.hanging.Load() {
			proxy.ServeHTTP(w, r)
			return
		}
		_, _ = io.Copy(io.Discard, r.Body) // net/http notices a closed connection only after the body
		<-r.Context().Done()
	}))
	return p
}

// Stall sets whether the next upload and all requests after it hang. Such a request is neither passed on nor answered.
func (p *Staller) Stall(on bool) {
	p.stalling.Store(on)
	p.hanging.Store(false)
}

// Hanging reports whether an upload has arrived since Stall(true).
func (p *Staller) Hanging() bool { return p.hanging.Load() }
