package backup

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
)

// dialTimeout is the same as in minio's own dialer.
const dialTimeout = 30 * time.Second

// trust is a cache for the S3 client's HTTP transport. The transport holds the trusted CAs, so it is rebuilt when the CA file changes.
type trust struct {
	file    string // the CA file; if empty, only the system's CAs are trusted
	secure  bool
	network machine.Network // nil: minio dials

	mu      sync.Mutex
	used    *pemfile.File // the CA file that the cached transport was built from
	current *http.Transport
}

// transport returns minio's transport with the additional CAs. If the CA file changes, requests in progress keep using the old transport.
func (t *trust) transport() (http.RoundTripper, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var file *pemfile.File
	if t.file != "" {
		var err error
		if file, err = pemfile.Read(t.file); err != nil {
			return nil, fmt.Errorf("backup: the CA file: %w", err)
		}
	}
	if t.current != nil && file.Same(t.used) {
		return t.current, nil
	}
	next, err := minio.DefaultTransport(t.secure)
	if err != nil {
		return nil, fmt.Errorf("backup: %w", err)
	}
	if t.network != nil {
		next.Proxy = nil // the process's proxy is on another network
		next.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			return t.network.Dial(ctx, &net.Dialer{Timeout: dialTimeout}, network, address)
		}
	}
	if file != nil {
		pool, err := x509.SystemCertPool()
		if err != nil {
			pool = x509.NewCertPool()
		}
		if err := file.AddAuthorities(pool, x509.ExtKeyUsageServerAuth); err != nil {
			return nil, fmt.Errorf("backup: the CA file: %w", err)
		}
		if next.TLSClientConfig == nil {
			next.TLSClientConfig = &tls.Config{MinVersion: tls.VersionTLS12}
		}
		next.TLSClientConfig.RootCAs = pool
	}
	if t.current != nil {
		t.current.CloseIdleConnections()
	}
	t.used, t.current = file, next
	return next, nil
}

// tries is the maximum number of attempts for a request that fails with a temporary error.
const tries = 3

// client returns a client that uses the current credentials and CAs.
func (s *S3) client() (*regionalClient, error) {
	if _, err := s.transport(); err != nil {
		return nil, err
	}
	region := s.region()
	if c := s.cached.Load(); c != nil && c.region == region {
		return c, nil
	}
	made, err := s.newClient(region)
	if err != nil {
		return nil, err
	}
	c := &regionalClient{made, region}
	s.cached.Store(c)
	return c, nil
}

// forgetAfter drops what may have made the bucket refuse a request: a region that minio has assumed, and credentials that were revoked.
func (s *S3) forgetAfter(err error) {
	refusal, ok := errors.AsType[minio.ErrorResponse](err)
	if !ok || refusal.StatusCode >= http.StatusTooManyRequests || errors.Is(err, ErrLocked) {
		return
	}
	if refusal.StatusCode == http.StatusPreconditionFailed || refusal.StatusCode == http.StatusConflict {
		return // the usual answers to CreateObject
	}
	s.cached.Store(nil)
	if refusal.StatusCode != http.StatusNotFound { // the bucket has accepted the credentials to say so
		s.keys.doubted.Store(true)
	}
}
