package destination

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
)

// abroad is a bucket in eu-west-1 whose policy denies GetBucketLocation, and the object "denied".
type abroad struct {
	status    int // of a request for another region
	code      string
	misplaced int
}

func (b *abroad) RoundTrip(r *http.Request) (*http.Response, error) {
	var sent []byte
	if r.Body != nil {
		sent, _ = io.ReadAll(r.Body)
	}
	status, body, region := http.StatusOK, "<ListBucketResult/>", ""
	switch {
	case r.URL.Query().Has("location"), strings.HasSuffix(r.URL.Path, "denied"):
		status, body = http.StatusForbidden, "<Error><Code>AccessDenied</Code></Error>"
	case !strings.Contains(r.Header.Get("Authorization"), "/eu-west-1/"):
		b.misplaced++
		status, body, region = b.status, "<Error><Code>"+b.code+"</Code></Error>", "eu-west-1"
	case r.Method == http.MethodPut && string(sent) != "data":
		return nil, fmt.Errorf("the upload has the body %q", sent)
	case r.Method == http.MethodDelete:
		status = http.StatusNoContent
	}
	header := http.Header{"Last-Modified": {"Thu, 26 Nov 2026 02:00:00 GMT"}, "X-Amz-Bucket-Region": {region}}
	return &http.Response{StatusCode: status, Request: r, Header: header, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func TestS3LearnsRegion(t *testing.T) {
	ctx, data := t.Context(), []byte("data")
	failure := func(_ any, err error) error { return err }
	for name, call := range map[string]func(*S3Client) error{
		"List": func(s *S3Client) error { return failure(s.List(ctx)) },
		"Put": func(s *S3Client) error {
			return s.Put(ctx, Snapshot{Size: 4}, io.MultiReader(strings.NewReader("data")))
		},
		"Remove":          func(s *S3Client) error { return s.Remove(ctx, "1") },
		"Sweep":           func(s *S3Client) error { return s.Sweep(ctx, 7) },
		"PutObject":       func(s *S3Client) error { return s.PutObject(ctx, "1", data) },
		"CreateObject":    func(s *S3Client) error { return s.CreateObject(ctx, "1", data) },
		"ReadObject":      func(s *S3Client) error { return failure(s.ReadObject(ctx, "1", 0, 4)) },
		"ReadSmallObject": func(s *S3Client) error { return failure(s.ReadSmallObject(ctx, "1", 99)) },
	} {
		b := &abroad{status: http.StatusMovedPermanently, code: "PermanentRedirect"}
		if name == "CreateObject" { // minio follows this answer, but only for requests that it may repeat
			b = &abroad{status: http.StatusBadRequest, code: "AuthorizationHeaderMalformed"}
		}
		s := fakeBucket(t, S3Options{Credentials: testKeys}, b)
		first := call(s)
		denied := s.PutObject(ctx, "denied", data)
		if second := call(s); first != nil || denied == nil || second != nil || b.misplaced != 1 {
			t.Errorf("%s: got %v, then %v, with %d requests for another region", name, first, second, b.misplaced)
		}
		wrong := fakeBucket(t, S3Options{Region: "us-west-2", Credentials: testKeys}, b)
		if err := call(wrong); !strings.Contains(fmt.Sprint(err), `region "eu-west-1", not "us-west-2"`) {
			t.Errorf("%s with a wrong region: got %v", name, err)
		}
	}
}
