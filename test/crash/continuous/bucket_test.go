package continuous

import (
	"bytes"
	"context"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/s3"
)

const bucketName = "backups"

// An outage is one way in which a bucket fails.
type outage string

const (
	works       outage = "works"
	refuses     outage = "answers with errors"
	hangs       outage = "hangs"
	delays      outage = "applies changes late" // the server sees a failure, and the change arrives when the test delivers it
	losesAnswer outage = "loses its answers"    // the change arrives, and the server sees a failure
)

// bucket is a real S3 server. The servers reach it through a proxy that injects outages. The readers reach it directly.
type bucket struct {
	server  *s3.Server
	proxy   *httptest.Server
	onward  *http.Transport
	dir     string   // holds the objects as files
	encrypt []string // the servers' flags for encryption
	decrypt []string // the readers' flags for encryption

	mu      sync.Mutex
	outage  outage
	ended   chan struct{} // closed when the outage ends
	struck  int           // requests that the current outage has made fail
	changes int           // the requests that write or remove, apart from those for the mark
	late    []*http.Request
	// latency is added to each request. downloads counts the GETs of objects.
	latency   atomic.Int64
	downloads int
}

func newBucket(t *testing.T) *bucket {
	t.Helper()
	dir := t.TempDir()
	server, err := s3.Start(t.Context(), s3.Options{Binary: launch.Binary(t, "versitygw"), Dir: dir})
	assert.OK(t, err)
	t.Cleanup(func() { _ = server.Kill() })
	assert.OK(t, server.MakeBucket(t.Context(), bucketName))
	b := &bucket{
		server: server, onward: &http.Transport{DisableCompression: true}, dir: filepath.Join(dir, "objects", bucketName),
		outage: works, ended: make(chan struct{}),
	}
	b.proxy = httptest.NewServer(b)
	t.Cleanup(func() {
		b.set(works)
		b.proxy.Close()
		b.onward.CloseIdleConnections()
	})
	return b
}

// encrypted gives the servers a public key, and the readers its private key.
func (b *bucket) encrypted(t *testing.T) *bucket {
	t.Helper()
	identity, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	file := filepath.Join(t.TempDir(), "identity")
	assert.OK(t, os.WriteFile(file, []byte(identity.String()+"\n"), 0o600))
	b.encrypt, b.decrypt = []string{"--backup-recipient=" + identity.Recipient().String()}, []string{"--backup-identity-file=" + file}
	return b
}

// bucketFlags names the bucket with flag, which is --backup-to or --from.
func bucketFlags(flag, endpoint string) []string {
	return []string{flag + "=s3://" + bucketName, "--backup-s3-endpoint=" + endpoint, "--backup-s3-region=" + s3.Region}
}

func (b *bucket) serverFlags() []string {
	return append(bucketFlags("--backup-to", b.proxy.URL), b.encrypt...)
}
func (b *bucket) readerFlags() []string {
	return append(bucketFlags("--from", b.server.URL()), b.decrypt...)
}

// copyFlags name the bucket's files as a directory, which is what a user gets by downloading the bucket.
func (b *bucket) copyFlags() []string { return append([]string{"--from=" + b.dir}, b.decrypt...) }

// set ends the current outage, and begins another.
func (b *bucket) set(o outage) {
	b.mu.Lock()
	defer b.mu.Unlock()
	close(b.ended)
	b.outage, b.ended, b.struck = o, make(chan struct{}), 0
}

// count reads one of the bucket's counters.
func (b *bucket) count(counter *int) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return *counter
}

// fail begins an outage, and waits until a server has met it.
func (b *bucket) fail(t *testing.T, o outage) {
	t.Helper()
	b.set(o)
	await.Until(t, "a request to a bucket that "+string(o), func() bool { return o == works || b.count(&b.struck) > 0 })
}

// deliver applies the delayed changes, the newest first.
func (b *bucket) deliver(t *testing.T) {
	t.Helper()
	b.mu.Lock()
	late := b.late
	b.late = nil
	b.mu.Unlock()
	for i := range late {
		r := late[len(late)-1-i]
		resp, err := b.onward.RoundTrip(r)
		assert.OK(t, err)
		resp.Body.Close()
		if resp.StatusCode/100 != 2 {
			t.Fatalf("the late %s of %s: %s", r.Method, r.URL.Path, resp.Status)
		}
	}
}

// admit counts a request and returns its fate.
func (b *bucket) admit(r *http.Request) (outage, <-chan struct{}) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if r.Method == http.MethodGet && r.URL.RawQuery == "" {
		b.downloads++
	}
	o := b.outage
	switch {
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		if !strings.Contains(r.URL.Path, "/running/") {
			b.changes++
		}
	case o == delays || o == losesAnswer:
		o = works
	}
	if o == delays {
		b.late = append(b.late, r)
	}
	if o != works {
		b.struck++
	}
	return o, b.ended
}

func (b *bucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return // the server was killed during its upload
	}
	// The copy keeps the Host header, because the signature covers it. It outlives the server that sent it.
	out := r.Clone(context.Background())
	out.RequestURI, out.URL.Scheme, out.URL.Host = "", "http", strings.TrimPrefix(b.server.URL(), "http://")
	if len(body) > 0 {
		out.Body = io.NopCloser(bytes.NewReader(body))
	}
	time.Sleep(time.Duration(b.latency.Load()))
	o, ended := b.admit(out)
	switch o {
	case refuses:
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	case hangs:
		select {
		case <-ended:
		case <-r.Context().Done():
		}
		panic(http.ErrAbortHandler)
	case delays:
		panic(http.ErrAbortHandler)
	}
	resp, err := b.onward.RoundTrip(out)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer resp.Body.Close()
	if o == losesAnswer {
		panic(http.ErrAbortHandler)
	}
	maps.Copy(w.Header(), resp.Header)
	w.WriteHeader(resp.StatusCode)
	_, _ = io.Copy(w, resp.Body) // fails if the server was killed
}
