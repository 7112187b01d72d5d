package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/keelson-io/keelson/internal/base/scratch"
)

// Download copies an object of a target into a new file in dir (default: TMPDIR). The returned cleanup function removes the copy.
// It checks only the size of the download. The caller must verify the SHA-256 at the end of the snapshot.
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
