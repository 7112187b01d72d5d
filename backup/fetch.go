package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/minio/minio-go/v7"
)

// Scheme is the prefix of an object's URL: s3://bucket/key.
const Scheme = "s3://"

// Fetch makes a backup available as a local file. The argument "from" is a file path or a URL. A path is returned unchanged.
// An s3://bucket/key URL is downloaded into dir (default: TMPDIR), and the returned cleanup function removes the download.
// The URL names the bucket, so o.Bucket and o.Prefix are ignored. Fetch fails if the S3 server hangs.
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
	out, err := os.CreateTemp(dir, "keelson-fetch-*.db")
	if err != nil {
		return "", nil, fmt.Errorf("backup: fetch %s: %w", from, err)
	}
	cleanup = func() { os.Remove(out.Name()) }
	err = watched(ctx, DefaultStall, func(ctx context.Context, p *watchdog) error { return s.fetch(ctx, key, out, p) })
	if err = errors.Join(err, out.Close()); err != nil {
		cleanup()
		return "", nil, fmt.Errorf("backup: fetch %s: %w", from, err)
	}
	return out.Name(), cleanup, nil
}

func (s *S3) fetch(ctx context.Context, key string, out io.Writer, p *watchdog) error {
	c, err := s.client()
	if err != nil {
		return err
	}
	in, err := c.GetObject(ctx, s.o.Bucket, key, minio.GetObjectOptions{})
	if err != nil {
		return err
	}
	defer in.Close()
	info, err := in.Stat()
	if err != nil {
		return err
	}
	p.expect(info.Size)
	n, err := io.Copy(out, progressReader{in, p.beat})
	if err == nil && n != info.Size {
		err = fmt.Errorf("the download ended after %d of %d bytes", n, info.Size)
	}
	return err
}
