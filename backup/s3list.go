package backup

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

// List implements Target.
func (s *S3) List(ctx context.Context) ([]Backup, error) {
	var found listing
	err := s.withPrefix(namePrefix, func(prefix string) (err error) {
		found, err = s.list(ctx, minio.ListObjectsOptions{Prefix: prefix})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", s, err)
	}
	return found.backups(), nil
}

// withPrefix calls list with the start of a name in the bucket's folder. If the bucket lists only whole folders, as Amazon's directory
// buckets do, the prefix is empty. It is not always empty, because a policy may allow only the longer one.
func (s *S3) withPrefix(prefix string, list func(prefix string) error) error {
	if !s3utils.IsS3ExpressBucket(s.o.Bucket) {
		err := list(prefix)
		if refusal, _ := errors.AsType[minio.ErrorResponse](err); refusal.StatusCode != http.StatusBadRequest {
			return err
		}
	}
	return list("")
}

// ListObjects calls fn for each object whose name begins with prefix, in the order of the names. After an error it has not called fn.
// A missing bucket is an error.
func (s *S3) ListObjects(ctx context.Context, prefix string, fn func(name string, size int64)) error {
	found, err := s.list(ctx, minio.ListObjectsOptions{Prefix: prefix, Recursive: true})
	if err == nil {
		found.each(fn)
	}
	return objectError("list", s, prefix, err)
}

// ScanObjects is like ListObjects, but keeps no names in memory. They come in the bucket's order.
//
// Each attempt calls begin, and passes the names to its result. That function returns "", or a name up to which the caller needs none.
// The bucket may send those anyway.
func (s *S3) ScanObjects(ctx context.Context, prefix string, begin func() func(name string, size int64) (skipTo string)) error {
	return objectError("list", s, prefix, s.scan(ctx, minio.ListObjectsOptions{Prefix: prefix, Recursive: true}, begin))
}

// list returns a complete listing.
func (s *S3) list(ctx context.Context, o minio.ListObjectsOptions) (found listing, err error) {
	err = s.scan(ctx, o, func() func(string, int64) string {
		found = listing{}
		return func(name string, size int64) string {
			found[name] = size
			return ""
		}
	})
	return found, err
}

// maxRestarts is how often the names of a failed listing count as progress. A page that always fails must end the listing.
const maxRestarts = 5

// scan implements ScanObjects. The names and o.Prefix are relative to the bucket's folder.
// Each attempt begins at the first page. After a pause it could otherwise miss both a merged object and its sources.
func (s *S3) scan(ctx context.Context, o minio.ListObjectsOptions, begin func() func(string, int64) string) error {
	o.Prefix, o.FetchOwner = s.o.Prefix+o.Prefix, new(false)
	restarts := 0
	for a := (attempts{s: s}); ; {
		var mu sync.Mutex // an attempt may outlive its call
		each, progressed := begin(), false
		_, err := attempt(ctx, &a, func(ctx context.Context, c minio.Core) (any, error) {
			return nil, s.pages(ctx, c, o, func(name string, size int64) string {
				mu.Lock()
				defer mu.Unlock()
				progressed = true
				return each(name, size)
			})
		})
		mu.Lock()
		each = func(string, int64) string { return "" }
		if progressed && restarts < maxRestarts {
			restarts++
			a.failed = 0
		}
		mu.Unlock()
		if !a.again(ctx, err) {
			return cause(ctx, err)
		}
	}
}

func (s *S3) pages(ctx context.Context, c minio.Core, o minio.ListObjectsOptions, each func(string, int64) string) error {
	for object := range c.ListObjectsIter(ctx, s.o.Bucket, o) {
		switch {
		case object.Err != nil:
			return object.Err
		case !strings.HasPrefix(object.Key, o.Prefix):
			return fmt.Errorf("the server listed %q, which is not under the prefix", object.Key)
		case strings.HasSuffix(object.Key, "/"): // consoles and some servers store folders as empty objects
			continue
		}
		if skipTo := each(object.Key[len(s.o.Prefix):], object.Size); skipTo != "" && !s3utils.IsS3ExpressBucket(s.o.Bucket) {
			o.StartAfter = s.o.Prefix + skipTo
			return s.pages(ctx, c, o, each)
		}
	}
	return ctx.Err() // minio ends a listing without an error if the context ends between two pages
}
