package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
)

// Strict returns a proxy that requires Content-MD5 or a checksum on each upload and upload part. Amazon S3 requires this
// in a bucket with Object Lock, but versitygw does not. The caller closes the proxy.
func (s *Server) Strict() *httptest.Server {
	proxy := s.proxy()
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && !hasChecksum(r.Header) {
			w.Header().Set("Content-Type", "application/xml")
			w.WriteHeader(http.StatusBadRequest)
			io.WriteString(w, `<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters</Message></Error>`)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
}

func hasChecksum(h http.Header) bool {
	for name := range h {
		if name == "Content-Md5" || strings.HasPrefix(name, "X-Amz-Checksum-") {
			return true
		}
	}
	return false
}
