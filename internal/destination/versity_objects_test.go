//go:build peers

package destination

import (
	"errors"
	"fmt"
	"io/fs"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/s3"
)

func TestS3Objects(t *testing.T) {
	server := versity(t)
	for _, prefix := range []string{"", "a folder+"} {
		testObjects(t, bucketOf(t, server, func(o *S3Options) { o.Prefix = prefix }))
	}
	missing := bucketOf(t, server, func(o *S3Options) { o.Bucket, o.Region = "another", s3.Region })
	_, listErr := objectNames(t, missing, "c/")
	_, readErr := missing.ReadObject(t.Context(), "c/1", 0, 1)
	for i, err := range []error{listErr, readErr, missing.PutObject(t.Context(), "c/1", nil), missing.RemoveObject(t.Context(), "c/1")} {
		if code(err) != minio.NoSuchBucket || errors.Is(err, fs.ErrNotExist) {
			t.Errorf("call %d: got %v, want NoSuchBucket", i, err)
		}
	}
}

func TestS3ObjectsInPages(t *testing.T) {
	s := bucketOf(t, versity(t), func(o *S3Options) { o.Prefix = "folder" })
	for i := range 20 {
		assert.OK(t, s.PutObject(t.Context(), fmt.Sprintf("c/%d/%d", i%4, i), []byte("x")))
	}
	if found, err := s.list(t.Context(), minio.ListObjectsOptions{Prefix: "c/", Recursive: true, MaxKeys: 3}); err != nil || len(found) != 20 {
		t.Errorf("got %v and error %v, want 20 objects", found, err)
	}
}

func TestS3LockedObjects(t *testing.T) {
	for _, versions := range []bool{true, false} {
		server := s3.ForTest(t, s3.Options{Versions: versions})
		assert.OK(t, server.MakeLockedBucket(t.Context(), "locked"))
		strict := server.Strict()
		defer strict.Close()
		s := bucketOf(t, server, func(o *S3Options) { o.Bucket, o.Endpoint = "locked", strict.URL })
		assert.OK(t, s.PutObject(t.Context(), "c/1", []byte("x")))
		// With versions a removal only hides the object.
		if err := s.RemoveObject(t.Context(), "c/1"); versions {
			assert.OK(t, err)
			wantObjects(t, s, "c/")
			if _, err := s.ReadObject(t.Context(), "c/1", 0, 1); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("reading a hidden object: got %v, want fs.ErrNotExist", err)
			}
		} else if wantObjects(t, s, "c/", "c/1"); !errors.Is(err, ErrLocked) {
			t.Errorf("got %v, want ErrLocked", err)
		}
	}
}

func TestS3CreatesOnce(t *testing.T) {
	ctx, s := t.Context(), bucketOf(t, versity(t), nil)
	if _, err := s.ReadSmallObject(ctx, "a/1", 10); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing object: %v", err)
	}
	assert.OK(t, s.CreateObject(ctx, "a/1", []byte("first")))
	if err := s.CreateObject(ctx, "a/1", []byte("second")); !errors.Is(err, fs.ErrExist) {
		t.Errorf("the second creation: %v", err)
	}
	if got, err := s.ReadSmallObject(ctx, "a/1", 10); string(got) != "first" {
		t.Errorf("read %q, %v", got, err)
	}
}
