package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
)

// Strict returns a proxy that requires Content-MD5 or a checksum on each upload and upload part. Amazon S3 requires this
// in a bucket with Object Lock, but versitygw does not. The caller closes the proxy.
func (s *Server) Strict() (*httptest.Server, error) {
	behind, err := url.Parse(s.URL())
	if err != nil {
		return nil, err
	}
	// Keep the original Host header, because the signature covers it.
	proxy := &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = behind.Scheme, behind.Host }}
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && !hasChecksum(r.Header) {
			w.Header().Set("Content-Type", "application/xml")
			w.WriteHeader(http.StatusBadRequest)
			io.WriteString(w, `<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters</Message></Error>`)
			return
		}
		proxy.ServeHTTP(w, r)
	})), nil
}

func hasChecksum(h http.Header) bool {
	for name := range h {
		if name == "Content-Md5" || strings.HasPrefix(name, "X-Amz-Checksum-") {
			return true
		}
	}
	return false
}
