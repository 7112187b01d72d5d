package cli

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// runLine runs a command line, and checks its exit code and a part of its output.
func runLine(t *testing.T, code int, says, format string, args ...any) output {
	t.Helper()
	return expectOutput(t, code, fmt.Sprintf(format, args...), says)
}

func newPath(t *testing.T) string { return filepath.Join(t.TempDir(), "new") }

func copyOfDir(t *testing.T, dir string) string {
	to := t.TempDir()
	assert.OK(t, livecopy.CopyFS(to, os.DirFS(dir)))
	return to
}

func gzipOf(t *testing.T, path string) []byte {
	return filtered(t, contents(t, path), func(w io.Writer) io.WriteCloser { return gzip.NewWriter(w) })
}

// addScheduled puts a snapshot into a place, later than those that are there, and returns its path.
func addScheduled(t *testing.T, place string, b destination.Snapshot, data []byte) string {
	assert.OK(t, os.MkdirAll(place, 0o700))
	b.Time = time.Date(2026, 1, 1, len(nt.Must[[]os.DirEntry](t)(os.ReadDir(place))), 0, 0, 0, time.UTC)
	path := filepath.Join(place, b.Name())
	assert.OK(t, os.WriteFile(path, data, 0o600))
	if b.Mark != "" {
		assert.OK(t, os.WriteFile(path+string(b.Mark), nil, 0o600))
	}
	return path
}

// serveWith runs "keelson serve" until the test ends. It returns the endpoint and the log.
func serveWith(t *testing.T, flags string) (string, *testlog.Log) {
	t.Helper()
	url, log, ended := nt.FreeURL(t), new(testlog.Log), make(chan struct{})
	ready := make(chan struct{})
	line := fmt.Sprintf("serve --data-dir=%s --listen-client-urls=%s --advertise-client-urls=%[2]s --listen-peer-urls=%s %s", newPath(t), url, nt.FreeURL(t), flags)
	watcher := &stopAt{text: "ready to serve client requests", stop: func() { close(ready) }}
	go func() {
		defer close(ended)
		Run(t.Context(), &command.Program{Args: strings.Fields(line), Stderr: io.MultiWriter(log, watcher)})
	}()
	t.Cleanup(func() { <-ended })
	select {
	case <-ready:
	case <-ended:
		t.Fatalf("the server has ended: %s", log)
	case <-nt.Patient(t).Done():
		t.Fatalf("the server is not ready: %s", log)
	}
	return url, log
}

// serveAsBucket serves a directory as s3://bucket/shop, for reading. Only prefixes that begin with listable may be listed.
// It returns the flags that reach the bucket, after a space.
func serveAsBucket(t *testing.T, dir, listable string) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		refuse := func(status int, code string) {
			w.WriteHeader(status)
			fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%[1]s</Message></Error>", code)
		}
		query, isList := r.URL.Query(), strings.Trim(r.URL.Path, "/") == "bucket"
		data, err := fs.ReadFile(os.DirFS(dir), strings.TrimPrefix(r.URL.Path, "/bucket/shop/"))
		switch {
		case r.Method == "PRI": // the preface of HTTP/2, from a gRPC client whose server had this port before
			refuse(http.StatusBadRequest, "BadRequest")
		case r.Method != http.MethodGet && r.Method != http.MethodHead:
			t.Errorf("a reader has sent %s %s", r.Method, r.URL)
		case isList && !strings.HasPrefix(query.Get("prefix"), listable):
			refuse(http.StatusForbidden, "AccessDenied")
		case isList:
			fmt.Fprint(w, "<ListBucketResult>")
			_ = fs.WalkDir(os.DirFS(dir), ".", func(name string, e fs.DirEntry, _ error) error {
				key := "shop/" + name
				if info, _ := e.Info(); !e.IsDir() && strings.HasPrefix(key, query.Get("prefix")) && key > query.Get("start-after") {
					fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size></Contents>", key, info.Size())
				}
				return nil
			})
			fmt.Fprint(w, "</ListBucketResult>")
		case err != nil:
			refuse(http.StatusNotFound, "NoSuchKey")
		default:
			w.Header().Set("ETag", `"1"`)
			http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(data))
		}
	}))
	t.Cleanup(server.Close)
	credentials := tempFile(t, []byte("[default]\naws_access_key_id=test\naws_secret_access_key=test\n"))
	return " --backup-s3-region=us-east-1 --backup-s3-endpoint=" + server.URL + " --backup-s3-credentials-file=" + credentials
}
