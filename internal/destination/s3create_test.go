package destination

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// decisive returns the error by which a caller of CreateObject or ReadSmallObject decides, or nil.
func decisive(err error) error {
	for _, known := range []error{fs.ErrExist, fs.ErrNotExist, errors.ErrUnsupported} {
		if errors.Is(err, known) {
			return known
		}
	}
	return nil
}

func TestS3CreateObject(t *testing.T) {
	for _, c := range []struct {
		statuses []int
		want     error
	}{
		{[]int{200}, nil},
		{[]int{412}, fs.ErrExist},
		{[]int{409, 409, 200}, nil},
		{[]int{409, 412}, fs.ErrExist},
		{[]int{500}, nil},
		{[]int{409, 409, 409, 409, 409, 409}, nil},
		{[]int{501}, errors.ErrUnsupported},
		{[]int{404}, nil},
	} {
		simtime.Test(t, func(t *testing.T) {
			sent, last := 0, len(c.statuses)-1
			s := fakeBucket(t, S3Options{SSE: "AES256"}, answers(func(r *http.Request) (int, string) {
				if r.Header.Get("If-None-Match") != "*" || r.Header.Get("X-Amz-Server-Side-Encryption") == "" {
					t.Errorf("the request has the headers %v", r.Header)
				}
				sent++
				return c.statuses[min(sent-1, last)], ""
			}))
			err := s.CreateObject(t.Context(), "a/1", []byte("x"))
			if decisive(err) != c.want || (err == nil) != (c.statuses[last] == 200) || sent != len(c.statuses) {
				t.Errorf("%v: got %v after %d requests", c, err, sent)
			}
		})
	}
}

// Google refuses its own headers in a request that has Amazon's.
func TestS3CreateObjectAtGoogle(t *testing.T) {
	s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "storage.googleapis.com", Region: "auto", Credentials: testKeys})
	assert.OK(t, err)
	var sent http.Header
	s.transport = func() (http.RoundTripper, error) {
		return answers(func(r *http.Request) (int, string) {
			sent = r.Header
			return 200, ""
		}), nil
	}
	assert.OK(t, s.CreateObject(t.Context(), "1", []byte("x")))
	if sent.Get("If-None-Match") != "*" || strings.Contains(fmt.Sprint(sent), "X-Goog-") {
		t.Errorf("the request has the headers %v", sent)
	}
}

func TestS3ReadSmallObject(t *testing.T) {
	for _, c := range []struct {
		status     int
		body, says string
		want       error
	}{
		{200, "1234", "1234 <nil>", nil},
		{200, "12345", "more than 4 bytes", nil},
		{404, "<Error><Code>NoSuchKey</Code></Error>", "key does not exist", fs.ErrNotExist},
		{404, "<Error><Code>NoSuchBucket</Code></Error>", "bucket does not exist", nil},
		{404, "404 page not found", "not from a bucket", nil},
		{403, "<Error><Code>AccessDenied</Code></Error>", "s3:ListBucket", nil},
	} {
		sent := 0
		s := fakeBucket(t, S3Options{}, replies(func(*http.Request) (int, io.Reader) {
			sent++
			return c.status, strings.NewReader(c.body)
		}))
		data, err := s.ReadSmallObject(t.Context(), "1", 4)
		if decisive(err) != c.want || sent != 1 || !strings.Contains(fmt.Sprintf("%s %v", data, err), c.says) {
			t.Errorf("%v: got %q, %v after %d requests", c, data, err, sent)
		}
	}
}

func TestS3MissingFileIsNoMissingObject(t *testing.T) {
	s := fakeBucket(t, S3Options{}, nil)
	s.transport = (&trust{file: t.TempDir() + "/missing"}).transport
	if _, err := s.ReadSmallObject(t.Context(), "1", 4); err == nil || decisive(err) != nil {
		t.Errorf("got %v", err)
	}
}
