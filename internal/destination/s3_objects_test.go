package destination

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// replies is a fake http.RoundTripper. It opens no connections.
type replies func(*http.Request) (status int, body io.Reader)

func (f replies) RoundTrip(r *http.Request) (*http.Response, error) {
	status, body := f(r)
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	header := http.Header{"Last-Modified": {"Thu, 26 Nov 2026 02:00:00 GMT"}}
	return &http.Response{StatusCode: status, Request: r, Header: header, Body: io.NopCloser(body)}, nil
}

// fakeBucket returns a bucket whose requests all go to f.
func fakeBucket(t *testing.T, o S3Options, f http.RoundTripper) *S3Client {
	t.Helper()
	o.Bucket, o.Endpoint = "backups", "https://store.test"
	if o.Credentials.Get == nil {
		o.Region, o.Credentials = "here", testKeys
	}
	s, err := OpenS3(o)
	assert.OK(t, err)
	s.transport = func() (http.RoundTripper, error) { return f, nil }
	return s
}

// page returns a page of a listing. next is the token of the next page, or "".
func page(key, next string) string {
	return fmt.Sprintf(`<?xml version="1.0"?><ListBucketResult><Contents><Key>%s</Key></Contents><IsTruncated>%t</IsTruncated>`+
		`<NextContinuationToken>%s</NextContinuationToken></ListBucketResult>`, key, next != "", next)
}

// TestS3ListingIsCompleteOrFails has a good first page, and different second pages.
func TestS3ListingIsCompleteOrFails(t *testing.T) {
	for _, c := range []struct {
		status     int
		body, says string
	}{
		{200, page("c/2", ""), ""},
		{200, page("c/2", "")[:70], "EOF"},
		{200, page("c/2", "second"), "repeats a page"},
		{200, page("elsewhere", ""), "not under the prefix"},
		{200, "<html><body>Please log in</body></html>", "not the listing of a bucket"},
		{200, "", "not the listing of a bucket"},
		{404, "<Error><Code>NoSuchBucket</Code></Error>", "does not exist"},
		{500, "<Error><Code>InternalError</Code><Message>try again</Message></Error>", "try again"},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := fakeBucket(t, S3Options{}, answers(func(r *http.Request) (int, string) {
				if !r.URL.Query().Has("continuation-token") {
					return 200, page("c/1", "second")
				}
				return c.status, c.body
			}))
			if c.says == "" {
				wantObjects(t, s, "c/", "c/1", "c/2")
			} else if names, err := objectNames(t, s, "c/"); names != nil || !strings.Contains(fmt.Sprint(err), c.says) {
				t.Errorf("%+v: got %q and error %v", c, names, err)
			}
		})
	}
}

func TestS3ListingCancelledBetweenPages(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	s := fakeBucket(t, S3Options{}, answers(func(*http.Request) (int, string) {
		cancel()
		return 200, page("c/1", "second")
	}))
	if err := ListObjects(ctx, s, "c/", func(string, int64) {}); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want context.Canceled", err)
	}
}

func TestS3ObjectsHang(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		ctx := t.Context()
		for _, f := range []replies{
			func(r *http.Request) (int, io.Reader) { _ = hangs(r.Context()); return 0, nil },
			func(r *http.Request) (int, io.Reader) {
				if r.Method != http.MethodGet {
					_ = hangs(r.Context())
				}
				return 200, io.MultiReader(strings.NewReader("<List"), reading(func() error { return hangs(r.Context()) }))
			},
		} {
			s := fakeBucket(t, S3Options{}, f)
			_, listErr := objectNames(t, s, "c/")
			_, readErr := s.ReadObject(ctx, "c/1", 0, 99)
			for i, err := range []error{listErr, readErr, s.PutObject(ctx, "c/1", []byte("x")), s.RemoveObject(ctx, "c/1")} {
				if !errors.Is(err, ErrStalled) || !strings.Contains(err.Error(), "s3://backups/c/") {
					t.Errorf("call %d: got %v, want ErrStalled with the place", i, err)
				}
			}
		}
	})
}

// slowly returns a reader that needs half of objectStall for each byte.
func slowly(from io.Reader) io.Reader {
	return iotest.OneByteReader(progressReader{from, func() { time.Sleep(objectStall / 2) }})
}

// TestS3SlowLink also has a server that ignores the range of a read.
func TestS3SlowLink(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var stored atomic.Value // the first attempt is given up, and overlaps the second
		s := fakeBucket(t, S3Options{}, replies(func(r *http.Request) (int, io.Reader) {
			if r.Method == http.MethodPut {
				data, _ := io.ReadAll(slowly(r.Body))
				stored.Store(string(data))
				return 200, http.NoBody
			}
			return 200, slowly(strings.NewReader(stored.Load().(string)))
		}))
		assert.OK(t, s.PutObject(t.Context(), "c/1", []byte("0123456789")))
		if got, err := s.ReadObject(t.Context(), "c/1", 3, 5); err != nil || string(got) != "34567" {
			t.Errorf("got %q and error %v, want 34567", got, err)
		}
	})
}

func TestS3CutRead(t *testing.T) {
	s := fakeBucket(t, S3Options{}, replies(func(*http.Request) (int, io.Reader) {
		return 200, io.MultiReader(strings.NewReader("012"), iotest.ErrReader(io.ErrUnexpectedEOF))
	}))
	if got, err := s.ReadObject(t.Context(), "c/1", 0, 5); err == nil || errors.Is(err, fs.ErrNotExist) {
		t.Errorf("got %q and error %v, want the error of the connection", got, err)
	}
}

// TestS3RemembersRegionAndRole counts the requests. The role's credentials last an hour.
func TestS3RemembersRegionAndRole(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		regions, roles := 0, 0
		role := sourceOf(func(context.Context) (credentials.Value, error) {
			roles++
			return forAnHour("ROLE"), nil
		})
		s := fakeBucket(t, S3Options{Credentials: role}, answers(func(r *http.Request) (int, string) {
			if r.URL.Query().Has("location") {
				regions++
				return 200, "<LocationConstraint>there</LocationConstraint>"
			}
			return 200, ""
		}))
		for range 60 {
			assert.OK(t, s.PutObject(t.Context(), "c/1", []byte("x")))
			time.Sleep(time.Minute)
		}
		if regions != 1 || roles != 2 {
			t.Errorf("in an hour the region was requested %d times, and the role %d times; want 1 and 2", regions, roles)
		}
	})
}

// TestS3EncryptionHeaders checks the requests that create an object. The parts of an upload must not have the headers.
func TestS3EncryptionHeaders(t *testing.T) {
	for _, o := range []S3Options{{}, {SSE: "AES256"}, {SSE: "aws:kms"}, {SSE: "aws:kms", SSEKMSKeyID: "alias/backups"}} {
		created := 0
		s := fakeBucket(t, o, answers(func(r *http.Request) (int, string) {
			want := o
			if r.URL.Query().Has("uploadId") {
				want = S3Options{}
			} else {
				created++
			}
			const header = "X-Amz-Server-Side-Encryption"
			if r.Method == http.MethodPut || r.URL.Query().Has("uploads") {
				if r.Header.Get(header) != want.SSE || r.Header.Get(header+"-Aws-Kms-Key-Id") != want.SSEKMSKeyID {
					t.Errorf("%s %s has the headers %v, want %+v", r.Method, r.URL, r.Header, want)
				}
			}
			return 200, "<Result><Bucket>backups</Bucket><UploadId>1</UploadId></Result>"
		}))
		assert.OK(t, s.PutObject(t.Context(), "c/1", []byte("x")))
		for _, size := range []int64{1, 16<<20 + 1} {
			assert.OK(t, s.Put(t.Context(), Snapshot{Size: size}, zeros(size)))
		}
		if created != 3 {
			t.Errorf("%d requests created an object, want 3", created)
		}
	}
	for _, o := range []S3Options{{SSE: "kms"}, {SSEKMSKeyID: "k"}} {
		o.Bucket, o.Endpoint, o.Credentials = "backups", "https://store.test", testKeys
		if _, err := OpenS3(o); err == nil {
			t.Errorf("%+v was taken", o)
		}
	}
}

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func zeros(n int64) io.Reader { return bytes.NewReader(make([]byte, n)) }
