package s3

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"strconv"

	"github.com/minio/minio-go/v7/pkg/signer"
)

// KMS returns a proxy that stands in for a bucket with server-side encryption, which versitygw refuses. It calls uploaded with the
// ID of the KMS key that each upload asks for, or with "". It encrypts nothing. The caller closes the proxy.
func (s *Server) KMS(uploaded func(keyID string)) *httptest.Server {
	const encryption = "X-Amz-Server-Side-Encryption"
	proxy := s.proxy()
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut {
			uploaded(r.Header.Get(encryption + "-Aws-Kms-Key-Id"))
			r = signWithout(r, encryption, encryption+"-Aws-Kms-Key-Id")
		}
		proxy.ServeHTTP(w, r)
	}))
}

// signWithout removes headers from an upload, and signs it again. The signatures of its chunks depend on the old one, so they go too.
func signWithout(r *http.Request, headers ...string) *http.Request {
	r = r.Clone(r.Context())
	if size, err := strconv.ParseInt(r.Header.Get("X-Amz-Decoded-Content-Length"), 10, 64); err == nil {
		r.Body, r.ContentLength = io.NopCloser(httputil.NewChunkedReader(r.Body)), size
	}
	for _, name := range append(headers, "X-Amz-Decoded-Content-Length", "Content-Encoding", "Content-Length") {
		r.Header.Del(name)
	}
	r.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
	return signer.SignV4(*r, AccessKey, SecretKey, "", Region)
}
