package destination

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
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file downloads objects. A download that is cut goes on at the byte that it has reached.

var (
	errCut      = errors.New("the download was cut")
	errReplaced = errors.New("the object was replaced during the download")
	errTooSlow  = fmt.Errorf("%w: slower than %d KiB/s", ErrStalled, MinRate>>10)
)

// noSuchKey is fs.ErrNotExist in the words of a bucket.
type noSuchKey struct{}

func (noSuchKey) Error() string { return "the key does not exist" }
func (noSuchKey) Unwrap() error { return fs.ErrNotExist }

// ReadObject returns length bytes of an object from offset on, or fewer if the object ends. The error for a missing object is
// fs.ErrNotExist. The error for a missing bucket is not.
func (s *S3Client) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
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
func (s *S3Client) Open(ctx context.Context, name string) (io.ReadCloser, error) {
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
func (s *S3Client) fetch(ctx context.Context, name string, to io.Writer) error {
	return (&download{s: s, key: s.o.Prefix + name, length: math.MaxInt64, to: &rateFloor{to, time.Now().Add(DefaultStall)}}).run(ctx)
}

// rateFloor fails a download that falls behind MinRate. It spans all attempts, because each byte renews their patience.
type rateFloor struct {
	to  io.Writer
	due time.Time
}

func (w *rateFloor) Write(data []byte) (int, error) {
	if w.due = w.due.Add(time.Duration(len(data)) * time.Second / MinRate); time.Now().After(w.due) {
		return 0, errTooSlow
	}
	return w.to.Write(data)
}

// download copies a range of an object.
type download struct {
	s   *S3Client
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
			return Cause(ctx, err)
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

// List implements Target.
func (s *S3Client) List(ctx context.Context) ([]Snapshot, error) { return ListIn(ctx, s) }

func (s *S3Client) listNames(ctx context.Context) (listing, error) {
	var found listing
	err := s.withPrefix(namePrefix, func(prefix string) (err error) {
		found, err = s.list(ctx, minio.ListObjectsOptions{Prefix: prefix})
		return err
	})
	if errors.Is(err, fs.ErrPermission) {
		err = marked{err, ErrForbidden}
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", s, err)
	}
	return found, nil
}

// ErrForbidden means that the bucket's policy does not allow S3.List. It may still allow the listing of a continuous backup.
var ErrForbidden = errors.New("the snapshots may not be listed")

// markDenied makes a refusal by the bucket's policy an fs.ErrPermission.
func markDenied(err error) error {
	if refusal, _ := errors.AsType[minio.ErrorResponse](err); refusal.Code == minio.AccessDenied {
		return marked{err, fs.ErrPermission}
	}
	return err
}

// marked is a sentinel error with the bucket's words.
type marked struct {
	error
	sentinel error
}

func (e marked) Unwrap() []error { return []error{e.error, e.sentinel} }

// withPrefix calls list with the start of a name in the bucket's folder. If the bucket lists only whole folders, as Amazon's directory
// buckets do, the prefix is empty. It is not always empty, because a policy may allow only the longer one.
func (s *S3Client) withPrefix(prefix string, list func(prefix string) error) error {
	if !s3utils.IsS3ExpressBucket(s.o.Bucket) {
		err := list(prefix)
		if refusal, _ := errors.AsType[minio.ErrorResponse](err); refusal.StatusCode != http.StatusBadRequest {
			return err
		}
	}
	return list("")
}

// ScanObjects implements Target. It keeps no names in memory, and they come in the bucket's order. A missing bucket is an error.
// A directory bucket skips no names.
func (s *S3Client) ScanObjects(ctx context.Context, prefix string, begin func() Visitor) error {
	return objectError("list", s, prefix, s.scan(ctx, minio.ListObjectsOptions{Prefix: prefix, Recursive: true}, begin))
}

// list returns a complete listing.
func (s *S3Client) list(ctx context.Context, o minio.ListObjectsOptions) (listing, error) {
	found := listing{}
	return found, s.scan(ctx, o, found.collect)
}

// maxRestarts is how often the names of a listing that must begin again count as progress. A page that always fails must end the listing.
const maxRestarts = 5

var errLostPlace = errors.New("the listing cannot resume where it failed")

// scan implements ScanObjects. The names and o.Prefix are relative to the bucket's folder.
func (s *S3Client) scan(ctx context.Context, o minio.ListObjectsOptions, begin func() func(string, int64) string) error {
	o.Prefix, o.FetchOwner = s.o.Prefix+o.Prefix, new(false)
	unordered, restarts := s3utils.IsS3ExpressBucket(s.o.Bucket), 0
	p := &pager{s: s, each: begin()}
	for a := (attempts{s: s}); ; {
		before := p.position()
		_, err := attempt(ctx, &a, func(ctx context.Context, c minio.Core) (any, error) { return nil, p.read(ctx, c, o) })
		now, lost := p.position(), errors.Is(err, errLostPlace)
		if now != before && restarts < maxRestarts {
			// Even a caller that tries again by itself must wait here, or it would begin at the first page each time.
			ctx, a.failed = WithPatience(ctx), 0
		}
		if !lost && !a.again(ctx, err) {
			return markDenied(Cause(ctx, err))
		}
		if now != (bookmark{}) && (lost || unordered || now.unordered) {
			p = &pager{s: s, each: begin()}
			restarts++
		}
	}
}

// bookmark says where a listing goes on after a failure.
//
// During the pause, a server may merge the objects around that place. The listing would then miss both the merged object and its sources.
// Sources are removed in the order of their names. So the listing asks for its last key again, and goes on only if that comes first.
type bookmark struct {
	// The listing goes on behind after. last is the only key since then, or "".
	after, last string
	unordered   bool
}

// pager passes the names of one listing to its caller.
type pager struct {
	s *S3Client

	// An attempt may outlive its call. It uses the other fields only under mu, and only until its context has ended.
	mu   sync.Mutex
	each func(name string, size int64) (skipTo string)
	at   bookmark
}

func (p *pager) position() bookmark {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.at
}

// read requests the pages from the bookmark on.
func (p *pager) read(ctx context.Context, c minio.Core, o minio.ListObjectsOptions) error {
	at := p.position()
	o.StartAfter = at.after
	expected := at.last
	for object := range c.ListObjectsIter(ctx, p.s.o.Bucket, o) {
		switch {
		case object.Err != nil:
			return object.Err
		case !strings.HasPrefix(object.Key, o.Prefix):
			return fmt.Errorf("the server listed %q, which is not under the prefix", object.Key)
		case strings.HasSuffix(object.Key, "/"): // consoles and some servers store folders as empty objects
		case object.Key <= at.after: // the server ignores StartAfter
		case expected == "":
			if skips := p.pass(ctx, object.Key, object.Size); skips {
				return p.read(ctx, c, o)
			}
		case object.Key == expected:
			expected = ""
		default:
			return errLostPlace
		}
	}
	if expected != "" && ctx.Err() == nil {
		return errLostPlace
	}
	return ctx.Err() // minio ends a listing without an error if the context ends between two pages
}

// pass gives an object to the caller, and reports whether the listing skips ahead.
func (p *pager) pass(ctx context.Context, key string, size int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if ctx.Err() != nil {
		return false
	}
	previous := cmp.Or(p.at.last, p.at.after)
	p.at = bookmark{after: previous, last: key, unordered: p.at.unordered || key <= previous}
	skipTo := p.each(key[len(p.s.o.Prefix):], size)
	if skipTo == "" || s3utils.IsS3ExpressBucket(p.s.o.Bucket) {
		return false
	}
	p.at.after, p.at.last = p.s.o.Prefix+skipTo, ""
	return true
}
