package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net/http"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file downloads objects. A download that is cut goes on at the byte that it has reached.

var (
	errCut      = errors.New("the download was cut")
	errReplaced = errors.New("the object was replaced during the download")
	errTooSlow  = fmt.Errorf("%w: slower than %d KiB/s", ErrStalled, minRate>>10)
)

// noSuchKey is fs.ErrNotExist in the words of a bucket.
type noSuchKey struct{}

func (noSuchKey) Error() string { return "the key does not exist" }
func (noSuchKey) Unwrap() error { return fs.ErrNotExist }

// ReadObject returns length bytes of an object from offset on, or fewer if the object ends. The error for a missing object is
// fs.ErrNotExist. The error for a missing bucket is not.
func (s *S3) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	var data bytes.Buffer
	err := checkRange(name, offset, length)
	if err == nil {
		data.Grow(int(min(length, maxReserved)))
		err = (&download{s: s, key: s.o.Prefix + name, offset: offset, length: length, to: &data}).run(ctx)
	}
	if err != nil {
		return nil, objectError("read", s, name, markDenied(err))
	}
	return data.Bytes(), nil
}

// maxReserved limits the memory that is reserved before the bytes arrive.
const maxReserved = 32 << 20

// Open implements Target. The first Read reports a missing backup.
func (s *S3) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	r, w := io.Pipe()
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { w.CloseWithError(context.Cause(ctx)) })
	go func() {
		defer cancel()
		w.CloseWithError(objectError("read", s, name, s.fetch(ctx, name, w)))
	}()
	return readCloser{r, closerFunc(cancel)}, nil
}

type closerFunc func()

func (f closerFunc) Close() error {
	f()
	return nil
}

// fetch writes a whole object.
func (s *S3) fetch(ctx context.Context, name string, to io.Writer) error {
	return (&download{s: s, key: s.o.Prefix + name, length: math.MaxInt64, to: &rateFloor{to, time.Now().Add(DefaultStall)}}).run(ctx)
}

// rateFloor fails a download that falls behind minRate. It spans all attempts, because each byte renews their patience.
type rateFloor struct {
	to  io.Writer
	due time.Time
}

func (w *rateFloor) Write(data []byte) (int, error) {
	if w.due = w.due.Add(time.Duration(len(data)) * time.Second / minRate); time.Now().After(w.due) {
		return 0, errTooSlow
	}
	return w.to.Write(data)
}

// download copies a range of an object.
type download struct {
	s   *S3
	key string

	// An attempt may outlive its call. It uses the other fields only under mu, and only until its context has ended.
	mu             wait.Mutex // a write may wait for the reader of a pipe
	to             io.Writer
	offset, length int64  // what is left
	version        string // the first ETag
}

func (d *download) left() (offset, length int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.offset, d.length
}

func (d *download) run(ctx context.Context) error {
	for a := (attempts{s: d.s}); ; {
		before, _ := d.left()
		_, err := attempt(ctx, &a, func(ctx context.Context, c minio.Core) (any, error) { return nil, d.get(ctx, c) })
		if now, _ := d.left(); now > before {
			a.failed = 0
		}
		if !a.again(ctx, err) {
			return cause(ctx, err)
		}
	}
}

// get makes one request for the rest.
func (d *download) get(ctx context.Context, c minio.Core) error {
	offset, length := d.left()
	var o minio.GetObjectOptions
	// A range cannot be empty. Some servers cannot parse an end beyond 32 bits, so such a range is left open.
	if length < math.MaxInt32-offset {
		o.Set("Range", fmt.Sprintf("bytes=%d-%d", offset, offset+max(length, 1)-1))
	} else if offset > 0 {
		o.Set("Range", fmt.Sprintf("bytes=%d-", offset))
	}
	body, info, header, err := c.GetObject(ctx, d.s.o.Bucket, d.key, o)
	switch refusal := minio.ToErrorResponse(err); {
	case refusal.Code == minio.NoSuchKey:
		return noSuchKey{}
	case refusal.StatusCode == http.StatusRequestedRangeNotSatisfiable:
		return nil
	case err != nil:
		return err
	}
	defer body.Close()
	switch sent := header.Get("Content-Range"); {
	case sent == "": // the server sends the whole object
		if _, err := io.Copy(io.Discard, io.LimitReader(body, offset)); err != nil {
			return fmt.Errorf("%w: %w", errCut, err)
		}
	case !strings.HasPrefix(sent, fmt.Sprintf("bytes %d-", offset)):
		return fmt.Errorf("the server sent the range %q, not the one from byte %d", sent, offset)
	}
	rest, buffer := io.LimitReader(body, length), make([]byte, min(length, chunk))
	for {
		n, err := rest.Read(buffer)
		if err := d.write(ctx, info.ETag, buffer[:n]); err != nil {
			return err
		}
		switch {
		case err == io.EOF:
			return nil
		case err != nil:
			return fmt.Errorf("%w: %w", errCut, err)
		}
	}
}

func (d *download) write(ctx context.Context, version string, data []byte) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := ctx.Err(); err != nil || len(data) == 0 {
		return err
	}
	if d.version = cmp.Or(d.version, version); version != "" && version != d.version {
		return errReplaced
	}
	n, err := d.to.Write(data)
	d.offset += int64(n)
	d.length -= int64(n)
	return err
}
