//go:build peers

package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/s3"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// versity starts a real S3 server with a bucket.
func versity(t *testing.T) *s3.Server { return versityWith(t, s3.Options{}) }

// versityWith starts an S3 server (versitygw) with a bucket. The function overrides o.Binary and o.Dir.
func versityWith(t *testing.T, o s3.Options) *s3.Server {
	t.Helper()
	binary, err := filepath.Abs("../../.build/bin/versitygw")
	if err != nil {
		t.Fatal(err)
	}
	o.Binary, o.Dir = binary, t.TempDir()
	s, err := s3.Start(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Kill(); err != nil {
			t.Error(err)
		}
	})
	if err := s.MakeBucket(t.Context(), "backups"); err != nil {
		t.Fatal(err)
	}
	return s
}

// TestS3 stores and fetches single-part and multipart backups.
func TestS3(t *testing.T) {
	server := versity(t)
	for _, prefix := range []string{"", "a/folder"} {
		target := bucketOf(t, server, func(o *S3Options) { o.Prefix = prefix })
		for i, size := range []int{1, 32<<10 + 32, 16 << 20, 16<<20 + 1, 40 << 20} {
			content := bytes.Repeat([]byte("content "), size/8+1)[:size]
			s := &Snapshot{ReadCloser: io.NopCloser(bytes.NewReader(content)), Size: int64(size), Revision: int64(i)}
			now := at("2026-11-26T02:00:00Z").Add(time.Duration(i) * time.Hour)
			m := &Maker{Target: target, Cluster: 7, Keep: Keep{Count: 2}, Now: func() time.Time { return now }}
			made, err := m.Make(t.Context(), s)
			if err != nil || made.Left != nil {
				t.Fatal(err, made)
			}
			path, cleanup, err := Download(t.Context(), target, made.Name(), t.TempDir())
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
			if want := min(i+1, 2); err != nil || len(all) != want || !slices.Contains(all, made.Backup) {
				t.Errorf("%d backups, want %d with %+v: %v", len(all), want, made.Backup, err)
			}
		}
		if err := target.Remove(t.Context(), Backup{}.Name()); err != nil {
			t.Errorf("removing a missing backup: %v", err)
		}
	}
}

// TestS3Broken checks that an interrupted upload leaves no visible backup.
func TestS3Broken(t *testing.T) {
	target := bucketOf(t, versity(t), nil)
	failure := errors.New("read error")
	for _, sent := range []int{100, 20 << 20} {
		b := Backup{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: int64(sent), Size: int64(2 * sent)}
		for _, r := range []io.Reader{
			io.MultiReader(bytes.NewReader(make([]byte, sent)), reading(func() error { return failure })),
			bytes.NewReader(make([]byte, sent)),
		} {
			if err := target.Put(t.Context(), b, r); err == nil {
				t.Errorf("%d bytes of %d were stored", sent, b.Size)
			}
		}
	}
	if all, err := target.List(t.Context()); err != nil || len(all) > 0 {
		t.Errorf("List() = %+v, %v; want no backups", all, err)
	}
}

// TestS3Sweep checks that an incomplete upload is removed only if it is old and belongs to the given cluster.
func TestS3Sweep(t *testing.T) {
	server := versity(t)
	target := bucketOf(t, server, nil)
	client, err := server.Client()
	if err != nil {
		t.Fatal(err)
	}
	core := minio.Core{Client: client}
	b := Backup{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42}
	if _, err := core.NewMultipartUpload(t.Context(), "backups", b.Name(), minio.PutObjectOptions{}); err != nil {
		t.Fatal(err)
	}
	left := func() int {
		all, err := core.ListMultipartUploads(t.Context(), "backups", "", "", "", "", 100)
		if err != nil {
			t.Fatal(err)
		}
		return len(all.Uploads)
	}
	for _, c := range []struct {
		cluster uint64
		age     time.Duration
		left    int
	}{{7, time.Hour, 1}, {8, 0, 1}, {7, 0, 0}} {
		if err := target.sweep(t.Context(), c.cluster, c.age); err != nil || left() != c.left {
			t.Errorf("want %+v, got %d uploads left and error %v", c, left(), err)
		}
	}
}

// TestS3SweepOwnUploads checks that Sweep removes this process's failed uploads regardless of their age.
func TestS3SweepOwnUploads(t *testing.T) {
	server := versity(t)
	target := bucketOf(t, server, nil)
	const sent = 40 << 20
	b := Backup{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: 2 * sent}
	r := io.MultiReader(bytes.NewReader(make([]byte, sent)), reading(func() error {
		if err := server.Kill(); err != nil {
			t.Error(err)
		}
		return io.ErrUnexpectedEOF
	}))
	if err := target.Put(t.Context(), b, r); err == nil {
		t.Fatal("half a backup was stored")
	}
	if err := server.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	client, err := server.Client()
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []int{1, 0} {
		uploads := 0
		for u := range client.ListIncompleteUploads(t.Context(), "backups", "", true) {
			if u.Err != nil {
				t.Fatal(u.Err)
			}
			uploads++
		}
		if uploads != want {
			t.Errorf("there are parts of %d backups, want %d", uploads, want)
		}
		if err := target.Sweep(t.Context(), 7); err != nil {
			t.Error(err)
		}
	}
	if len(target.failedPuts) > 0 {
		t.Errorf("failedPuts = %v, want none", target.failedPuts)
	}
}

// TestS3Refused checks that errors name the cause and contain no secret.
func TestS3Refused(t *testing.T) {
	server := versity(t)
	for name, set := range map[string]func(*S3Options){
		"NoSuchBucket":          func(o *S3Options) { o.Bucket = "another" },
		"SignatureDoesNotMatch": func(o *S3Options) { o.Credentials = StaticKeys(s3.AccessKey, "wrong", "") },
		"InvalidAccessKeyId":    func(o *S3Options) { o.Credentials = StaticKeys("nobody", "wrong", "") },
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
	target := bucketOf(t, server, func(o *S3Options) { o.Endpoint = staller.URL })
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

// TestS3Authority checks that a changed CA file takes effect without a restart.
func TestS3Authority(t *testing.T) {
	dir := t.TempDir()
	cert, key, trusted := filepath.Join(dir, "cert"), filepath.Join(dir, "key"), filepath.Join(dir, "trusted")
	write := func(path string, b []byte) {
		t.Helper()
		if err := os.WriteFile(path, b, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	// renew gives the server a new self-signed certificate, and returns it.
	renew := func() []byte {
		c := testcert.SelfSigned("s3", testcert.Hosts("127.0.0.1"))
		write(cert, []byte(c.PEM()))
		write(key, []byte(c.KeyPEM()))
		return []byte(c.PEM())
	}
	write(trusted, renew())
	server := versityWith(t, s3.Options{CertFile: cert, KeyFile: key})
	target := bucketOf(t, server, func(o *S3Options) { o.CAFile = trusted })
	store := func(revision int64) error {
		b := Backup{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: revision, Size: 7}
		return target.Put(t.Context(), b, strings.NewReader("content"))
	}
	if err := store(1); err != nil {
		t.Fatal(err)
	}
	if err := server.Kill(); err != nil {
		t.Fatal(err)
	}
	second := renew()
	if err := server.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := store(2); err == nil || !strings.Contains(err.Error(), "x509") {
		t.Errorf("unknown CA: got %v, want an x509 error", err)
	}
	write(trusted, second[:len(second)/2])
	if err := store(2); err == nil || !strings.Contains(err.Error(), "cut off") {
		t.Errorf("truncated CA file: got %v, want an error that says so", err)
	}
	write(trusted, second)
	if err := store(2); err != nil {
		t.Errorf("with the new authority: %v", err)
	}
	write(trusted, bytes.ReplaceAll(second, []byte(" CERTIFICATE"), []byte(" TRUSTED CERTIFICATE")))
	if err := store(3); err != nil {
		t.Errorf("as OpenSSL writes it with -trustout: %v", err)
	}
	one, err := target.transport()
	if err != nil {
		t.Fatal(err)
	}
	if another, err := target.transport(); err != nil || one != another {
		t.Errorf("want the cached transport for an unchanged CA file; error: %v", err)
	}
}

// TestS3Lock uploads single-part and multipart backups to a bucket with Object Lock. An old backup that is locked is not an error.
func TestS3Lock(t *testing.T) {
	for _, versions := range []bool{true, false} {
		server := versityWith(t, s3.Options{Versions: versions})
		if err := server.MakeLockedBucket(t.Context(), "locked"); err != nil {
			t.Fatal(err)
		}
		strict := server.Strict()
		defer strict.Close()
		target := bucketOf(t, server, func(o *S3Options) { o.Bucket, o.Endpoint = "locked", strict.URL })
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
