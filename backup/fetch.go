package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/keelson-io/keelson/internal/base/scratch"
)

// Scheme is the prefix of an object's URL: s3://bucket/key.
const Scheme = "s3://"

// Fetch makes a backup available as a local file. The argument "from" is a file path or a URL. A path is returned unchanged.
// An s3://bucket/key URL is downloaded into dir (default: TMPDIR), and the returned cleanup function removes the download.
// The URL names the bucket, so o.Bucket and o.Prefix are ignored. Fetch fails if the S3 server hangs, or averages less than 64 KiB/s.
// Fetch checks only the size of the download. The caller must verify the SHA-256 at the end of the snapshot.
func Fetch(ctx context.Context, from, dir string, o S3Options) (path string, cleanup func(), err error) {
	rest, ok := strings.CutPrefix(from, Scheme)
	if !ok {
		return from, func() {}, nil
	}
	bucket, key, _ := strings.Cut(rest, "/")
	if key == "" || strings.HasSuffix(key, "/") {
		return "", nil, fmt.Errorf("backup: %s does not have the form s3://BUCKET/KEY; keelson backup list shows the names", from)
	}
	o.Bucket, o.Prefix = bucket, ""
	s, err := OpenS3(o)
	if err != nil {
		return "", nil, err
	}
	return Download(ctx, s, key, dir)
}

// Download copies an object of a target into a new file in dir (default: TMPDIR). The returned cleanup function removes the copy.
func Download(ctx context.Context, t Target, name, dir string) (path string, cleanup func(), err error) {
	temp, err := scratch.New(dir, "fetch")
	if err != nil {
		return "", nil, fmt.Errorf("backup: fetch %s%s: %w", t, name, err)
	}
	cleanup = func() { _ = temp.Remove() }
	out, err := os.CreateTemp(temp.Path, "*.db")
	if err == nil {
		err = errors.Join(copyObject(ctx, t, name, out), out.Close())
	}
	if err != nil {
		cleanup()
		return "", nil, fmt.Errorf("backup: fetch %s%s: %w", t, name, err)
	}
	return out.Name(), cleanup, nil
}

func copyObject(ctx context.Context, t Target, name string, to io.Writer) error {
	// An assertion to *S3 would link the S3 client into every caller.
	if s, ok := t.(interface {
		fetch(ctx context.Context, name string, to io.Writer) error
	}); ok {
		return s.fetch(ctx, name, to)
	}
	r, err := t.Open(ctx, name)
	if err != nil {
		return err
	}
	_, err = io.Copy(to, r)
	return errors.Join(err, r.Close())
}
