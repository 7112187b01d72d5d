//go:build peers

package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// versity starts a real S3 server with a bucket.
func versity(t *testing.T) *s3.Server { return s3.ForTest(t, s3.Options{}) }

func bucketOf(t *testing.T, s *s3.Server, set func(*destination.S3Options)) *destination.S3Client {
	t.Helper()
	o := destination.S3Options{Bucket: "backups", Endpoint: s.URL(), Credentials: testKeys}
	if set != nil {
		set(&o)
	}
	b, err := destination.OpenS3(o)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// TestS3 stores and fetches single-part and multipart backups.
func TestS3(t *testing.T) {
	server := versity(t)
	for _, prefix := range []string{"", "a/folder"} {
		target := bucketOf(t, server, func(o *destination.S3Options) { o.Prefix = prefix })
		for i, size := range []int{1, 32<<10 + 32, 16 << 20, 16<<20 + 1, 40 << 20} {
			content := bytes.Repeat([]byte("content "), size/8+1)[:size]
			s := &Snapshot{ReadCloser: io.NopCloser(bytes.NewReader(content)), Size: int64(size), Revision: int64(i)}
			now := at("2026-11-26T02:00:00Z").Add(time.Duration(i) * time.Hour)
			m := &Maker{Target: target, Cluster: 7, Keep: Keep{Count: 2}, Now: func() time.Time { return now }}
			made, err := m.Make(t.Context(), s)
			if err != nil || made.Left != nil {
				t.Fatal(err, made)
			}
			path, cleanup, err := destination.Download(t.Context(), target, made.Name(), t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, content) {
				t.Errorf("%d bytes of %d came back: %v", len(got), size, err)
			}
			cleanup()
			if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("after the cleanup: %v", err)
			}
			all, err := target.List(t.Context())
			if want := min(i+1, 2); err != nil || len(all) != want || !slices.Contains(all, made.Snapshot) {
				t.Errorf("%d backups, want %d with %+v: %v", len(all), want, made.Snapshot, err)
			}
		}
		if err := target.Remove(t.Context(), destination.Snapshot{}.Name()); err != nil {
			t.Errorf("removing a missing backup: %v", err)
		}
	}
}

// TestS3Refused checks that errors name the cause and contain no secret.
func TestS3Refused(t *testing.T) {
	server := versity(t)
	for name, set := range map[string]func(*destination.S3Options){
		"NoSuchBucket":          func(o *destination.S3Options) { o.Bucket = "another" },
		"SignatureDoesNotMatch": func(o *destination.S3Options) { o.Credentials = destination.StaticKeys(s3.AccessKey, "wrong", "") },
		"InvalidAccessKeyId":    func(o *destination.S3Options) { o.Credentials = destination.StaticKeys("nobody", "wrong", "") },
	} {
		target := bucketOf(t, server, set)
		_, err := target.List(t.Context())
		if code(err) != name || !strings.Contains(err.Error(), target.String()) || strings.Contains(err.Error(), "wrong") {
			t.Errorf("want code %s with the target's name and no secret, but List returned %v", name, err)
		}
		m := &Maker{Target: target, Cluster: 7, Now: time.Now}
		if _, err := m.Make(t.Context(), snapshotOf("content", 42)); code(err) != name {
			t.Errorf("want code %s, but Make returned %v", name, err)
		}
	}
}

// code returns the S3 error code, or "" for other errors.
func code(err error) string {
	var resp minio.ErrorResponse
	if !errors.As(err, &resp) {
		return ""
	}
	return resp.Code
}

// TestS3Hangs checks that cancellation ends a request to a hanging server.
func TestS3Hangs(t *testing.T) {
	server := versity(t)
	staller := server.Staller()
	t.Cleanup(staller.Close)
	staller.Stall()
	target := bucketOf(t, server, func(o *destination.S3Options) { o.Endpoint = staller.URL })
	ctx, cancel := context.WithCancelCause(t.Context())
	ended := make(chan error, 1)
	go func() {
		m := &Maker{Target: target, Cluster: 7, Now: time.Now}
		_, err := m.Make(ctx, snapshotOf("content", 42))
		ended <- err
	}()
	await.Until(t, "an upload that hangs", staller.Hanging)
	over := errors.New("over")
	cancel(over)
	if err := <-ended; !errors.Is(err, over) {
		t.Errorf("got error %v, want the cause of the cancellation", err)
	}
}

// TestS3Lock uploads single-part and multipart backups to a bucket with Object Lock. An old backup that is locked is not an error.
func TestS3Lock(t *testing.T) {
	for _, versions := range []bool{true, false} {
		server := s3.ForTest(t, s3.Options{Versions: versions})
		if err := server.MakeLockedBucket(t.Context(), "locked"); err != nil {
			t.Fatal(err)
		}
		strict := server.Strict()
		defer strict.Close()
		target := bucketOf(t, server, func(o *destination.S3Options) { o.Bucket, o.Endpoint = "locked", strict.URL })
		for i, size := range []int{100, 16<<20 + 1, 100, 100} {
			now := at("2026-11-26T02:00:00Z").Add(time.Duration(i) * time.Hour)
			m := &Maker{Target: target, Cluster: 7, Keep: Keep{Count: 2}, Now: func() time.Time { return now }}
			made, err := m.Make(t.Context(), &Snapshot{ReadCloser: io.NopCloser(bytes.NewReader(make([]byte, size))), Size: int64(size), Revision: int64(i)})
			if err != nil {
				t.Fatalf("versions %v, %d bytes: %v", versions, size, err)
			}
			all, err := target.List(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			// With versioning, the removal of an old backup succeeds, because it only adds a delete marker.
			// Without versioning, the lock prevents the removal, and Make tries again after each new backup.
			removed, locked, there := min(1, max(0, i-1)), 0, min(2, i+1)
			if !versions {
				removed, locked, there = 0, max(0, i-1), i+1
			}
			if made.Left != nil || len(made.Removed) != removed || len(made.Locked) != locked || len(all) != there {
				t.Errorf("versions %v, backup %d: %d are there, want %d; %+v", versions, i, len(all), there, made)
			}
		}
	}
}
