package backup

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/s3"
)

var testKeys = destination.StaticKeys(s3.AccessKey, s3.SecretKey, "")

// TestS3UnansweredUpload checks that the Runner aborts an upload that is never answered.
func TestS3UnansweredUpload(t *testing.T) {
	slow.Test(t)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			io.WriteString(w, `<ListBucketResult></ListBucketResult>`)
			return
		}
		// Read the body first. Until then, net/http does not notice that the client has disconnected.
		io.Copy(io.Discard, r.Body)
		<-r.Context().Done()
	}))
	defer server.Close()
	target, err := destination.OpenS3(destination.S3Options{Bucket: "backups", Region: "here", Endpoint: server.URL, Credentials: testKeys})
	if err != nil {
		t.Fatal(err)
	}
	r := NewRunner(Options{
		Source: func(context.Context) (*Snapshot, error) { return snapshotOf("content", 42), nil },
		Target: target, Schedule: schedule(t, "@every 1s"), Cluster: 7, Logger: discard(),
		Leads: func() bool { return true }, Stall: time.Second,
	})
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- r.Run(ctx) }()
	await.Until(t, "two failures", func() bool { return r.Stats().Failures >= 2 })
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if s := r.Stats(); s.Successes > 0 || !s.Failed {
		t.Errorf("unexpected stats: %+v", s)
	}
}
