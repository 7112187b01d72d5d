package destination

import (
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"strings"
	"testing"
)

// answers is a fake http.RoundTripper. It opens no connections.
type answers func(*http.Request) (status int, body string)

func (a answers) RoundTrip(r *http.Request) (*http.Response, error) {
	status, body := a(r)
	return &http.Response{
		StatusCode: status, Status: http.StatusText(status), Request: r, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body)),
		ContentLength: int64(len(body)), ProtoMajor: 1, ProtoMinor: 1,
	}, nil
}

// through makes s send all requests to the given fake transport.
func through(s *S3Client, a answers) *S3Client {
	s.transport = func() (http.RoundTripper, error) { return a, nil }
	return s
}

// TestS3Names checks bucket names that cannot be part of a host name. Such a name must appear unchanged in the URL's path.
func TestS3Names(t *testing.T) {
	for _, c := range []struct{ endpoint, bucket, url string }{
		{"https://storage.googleapis.com", "my_backups", "https://storage.googleapis.com/my_backups/"},
		{"https://storage.googleapis.com", "backups", "https://backups.storage.googleapis.com/"},
		{"https://ceph.example:7480", "tenant:bucket", "https://ceph.example:7480/tenant:bucket/"},
		{"https://minio.example", "Old.Bucket_1", "https://minio.example/Old.Bucket_1/"},
		{"https://s3.us-east-1.amazonaws.com", "Old_Bucket", "https://s3.us-east-1.amazonaws.com/Old_Bucket/"},
	} {
		s, err := OpenS3(S3Options{Bucket: c.bucket, Endpoint: c.endpoint, Region: "us-east-1", Credentials: testKeys})
		if err != nil {
			t.Errorf("%+v: OpenS3 failed: %v", c, err)
			continue
		}
		var asked url.URL
		through(s, func(r *http.Request) (int, string) {
			asked = *r.URL
			return http.StatusOK, `<ListBucketResult></ListBucketResult>`
		})
		_, err = s.List(t.Context())
		if asked.RawQuery = ""; err != nil || asked.String() != c.url {
			t.Errorf("want %+v, got URL %s and error %v", c, &asked, err)
		}
	}
}

// TestS3MD5 checks which S3 servers get the header Content-MD5.
// Google must not get the header, because the minio-go client would buffer the whole backup to compute the MD5.
func TestS3MD5(t *testing.T) {
	for endpoint, want := range map[string]bool{"https://s3.eu-west-1.amazonaws.com": true, "https://minio.example": true, "https://Storage.googleapis.com/": false} {
		s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: endpoint, Region: "us-east-1", Credentials: testKeys})
		if err != nil {
			t.Fatal(err)
		}
		sum := ""
		through(s, func(r *http.Request) (int, string) {
			sum = r.Header.Get("Content-Md5")
			io.Copy(io.Discard, r.Body)
			return http.StatusOK, ""
		})
		if err := s.Put(t.Context(), Snapshot{Size: 7}, strings.NewReader("content")); err != nil || (sum != "") != want {
			t.Errorf("%s: got Content-MD5 %q and error %v, want the header except for Google", endpoint, sum, err)
		}
	}
}

// TestS3RemoveMissing checks that Remove treats Google's NoSuchKey as success.
func TestS3RemoveMissing(t *testing.T) {
	s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "https://storage.googleapis.com", Region: "us-east-1", Credentials: testKeys})
	if err != nil {
		t.Fatal(err)
	}
	through(s, func(*http.Request) (int, string) { return http.StatusNotFound, `<Error><Code>NoSuchKey</Code></Error>` })
	if err := s.Remove(t.Context(), Snapshot{}.Name()); err != nil {
		t.Error(err)
	}
}

// Only a refusal by the policy is an fs.ErrPermission. After that error a first backup goes on without encryption.
func TestS3DeniedIsPermission(t *testing.T) {
	s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "https://store.example", Region: "here", Credentials: testKeys})
	if err != nil {
		t.Fatal(err)
	}
	for code, want := range map[string]bool{"AccessDenied": true, "InvalidAccessKeyId": false} {
		through(s, func(*http.Request) (int, string) {
			return http.StatusForbidden, "<Error><Code>" + code + "</Code></Error>"
		})
		_, listed := s.List(t.Context())
		_, read := s.ReadObject(t.Context(), "a/b", 0, 1)
		for _, err := range []error{listed, read, ListObjects(t.Context(), s, "a/", func(string, int64) {})} {
			if err == nil || errors.Is(err, fs.ErrPermission) != want {
				t.Errorf("%s: got %v, want fs.ErrPermission: %v", code, err, want)
			}
		}
	}
}

// TestS3SweepUnsupported checks that Sweep succeeds if the S3 server does not implement the listing of incomplete uploads.
func TestS3SweepUnsupported(t *testing.T) {
	s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "https://store.example", Region: "here", Credentials: testKeys})
	if err != nil {
		t.Fatal(err)
	}
	for code, fails := range map[string]bool{"NotImplemented": false, "AccessDenied": true} {
		through(s, func(*http.Request) (int, string) {
			return http.StatusForbidden, "<Error><Code>" + code + "</Code></Error>"
		})
		if err := s.Sweep(t.Context(), 7); (err != nil) != fails {
			t.Errorf("%s: Sweep returned %v, want an error only for AccessDenied", code, err)
		}
	}
}
