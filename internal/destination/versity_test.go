//go:build peers

package destination

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/test/kit/s3"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// versity starts a real S3 server with a bucket.
func versity(t *testing.T) *s3.Server { return s3.ForTest(t, s3.Options{}) }

// TestS3Broken checks that an interrupted upload leaves no visible backup.
func TestS3Broken(t *testing.T) {
	target := bucketOf(t, versity(t), nil)
	failure := errors.New("read error")
	for _, sent := range []int{100, 20 << 20} {
		b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: int64(sent), Size: int64(2 * sent)}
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
	b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42}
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
	b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: 2 * sent}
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
	server := s3.ForTest(t, s3.Options{CertFile: cert, KeyFile: key})
	target := bucketOf(t, server, func(o *S3Options) { o.CAFile = trusted })
	store := func(revision int64) error {
		b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: revision, Size: 7}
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

// code returns the S3 error code, or "" for other errors.
func code(err error) string {
	var resp minio.ErrorResponse
	if !errors.As(err, &resp) {
		return ""
	}
	return resp.Code
}
