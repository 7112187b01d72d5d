package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
)

// Staller is a proxy that can make uploads hang. It does not support TLS.
type Staller struct {
	*httptest.Server
	stalling atomic.Bool
	hanging  atomic.Int64
}

// Staller returns a proxy that passes all requests on until Stall is called. The caller closes it.
func (s *Server) Staller() *Staller {
	p, proxy := &Staller{}, s.proxy()
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut || !p.stalling.Load() {
			proxy.ServeHTTP(w, r)
			return
		}
		p.hanging.Add(1)
		defer p.hanging.Add(-1)
		_, _ = io.Copy(io.Discard, r.Body) // net/http notices a closed connection only after the body
		<-r.Context().Done()
	}))
	return p
}

// Stall sets whether new uploads hang. Such an upload is neither stored nor answered.
func (p *Staller) Stall(on bool) { p.stalling.Store(on) }

// Hanging reports whether a client waits for a stalled upload.
func (p *Staller) Hanging() bool { return p.hanging.Load() > 0 }
