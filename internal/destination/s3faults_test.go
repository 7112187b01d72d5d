package destination

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// roundTrip is a fake http.RoundTripper. It opens no connections.
type roundTrip func(*http.Request) (*http.Response, error)

func (f roundTrip) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

const content = "0123456789abcdefghij"

// serveContent answers as a bucket whose objects all have the same content.
func serveContent(r *http.Request) *http.Response {
	w := httptest.NewRecorder()
	text := content
	if r.URL.Query().Has("list-type") {
		text = page("c/1", "")
	}
	http.ServeContent(w, r, "", time.Now(), strings.NewReader(text))
	return w.Result()
}

func cutAfter(n int64, answer *http.Response, end func() error) *http.Response {
	if answer.ContentLength > n {
		answer.Body = io.NopCloser(io.MultiReader(io.LimitReader(answer.Body, n), reading(end)))
	}
	return answer
}

func TestReadersOutlastFaults(t *testing.T) {
	faults := map[string]roundTrip{
		"cuts": func(r *http.Request) (*http.Response, error) {
			return cutAfter(3, serveContent(r), func() error { return io.ErrUnexpectedEOF }), nil
		},
		"hangs": func(r *http.Request) (*http.Response, error) {
			return cutAfter(3, serveContent(r), func() error { return hangs(r.Context()) }), nil
		},
		"is down":       func(*http.Request) (*http.Response, error) { return nil, syscall.ECONNREFUSED },
		"hangs up":      func(*http.Request) (*http.Response, error) { return nil, io.EOF },
		"is overloaded": answers(func(*http.Request) (int, string) { return 503, "<Error><Code>SlowDown</Code></Error>" }).RoundTrip,
	}
	readers := map[string]func(context.Context, *S3Client) ([]byte, error){
		content[2:17]: func(ctx context.Context, s *S3Client) ([]byte, error) { return s.ReadObject(ctx, "c/1", 2, 15) },
		content: func(ctx context.Context, s *S3Client) ([]byte, error) {
			r, _ := s.Open(ctx, "c/1")
			defer r.Close()
			return io.ReadAll(r)
		},
		"c/1": func(ctx context.Context, s *S3Client) (names []byte, err error) {
			err = ListObjects(ctx, s, "c/", func(name string, _ int64) { names = append(names, name...) })
			return names, err
		},
	}
	for name, fault := range faults {
		for want, read := range readers {
			simtime.Test(t, func(t *testing.T) {
				start, warned := time.Now(), false
				s := fakeBucket(t, S3Options{}, roundTrip(func(r *http.Request) (*http.Response, error) {
					if time.Since(start) < time.Minute {
						return fault(r)
					}
					return serveContent(r), nil
				}))
				got, err := read(WithWarnings(WithPatience(t.Context()), func(error) { warned = true }), s)
				if string(got) != want || err != nil || !warned {
					t.Errorf("the bucket %s: got %q, error %v, a warning: %t; want %q", name, got, err, warned, want)
				}
			})
		}
	}
}

func TestPatienceEnds(t *testing.T) {
	for status, waits := range map[int]bool{503: true, 403: false, 404: false} {
		simtime.Test(t, func(t *testing.T) {
			s, waited := fakeBucket(t, S3Options{}, answers(func(*http.Request) (int, string) { return status, "" })), false
			_, err := s.ReadObject(WithWarnings(WithPatience(t.Context()), func(error) { waited = true }), "c/1", 0, 1)
			if err == nil || waited != waits {
				t.Errorf("status %d: error %v, waited: %t", status, err, waited)
			}
		})
	}
}

func TestReplacedObjectIsNotMixed(t *testing.T) {
	s := fakeBucket(t, S3Options{}, roundTrip(func(r *http.Request) (*http.Response, error) {
		answer := cutAfter(3, serveContent(r), func() error { return io.ErrUnexpectedEOF })
		answer.Header.Set("ETag", r.Header.Get("Range"))
		return answer, nil
	}))
	if got, err := s.ReadObject(t.Context(), "c/1", 0, 9); !errors.Is(err, errReplaced) {
		t.Errorf("got %q and error %v", got, err)
	}
}

func TestHungUploadIsRepeated(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		s := fakeBucket(t, S3Options{}, replies(func(r *http.Request) (int, io.Reader) {
			if requests.Add(1) == 1 {
				_ = hangs(r.Context())
			}
			return 200, http.NoBody
		}))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		assert.OK(t, s.PutObject(ctx, "c/1", []byte("x")))
	})
}

func TestDirectoryBucket(t *testing.T) {
	const bucket, zone = "backups--use1-az4--x-s3", "s3express-use1-az4."
	for _, o := range []S3Options{
		{Bucket: bucket, Region: "us-east-1"}, {Bucket: bucket, Endpoint: zone + "us-east-1.amazonaws.com", Prefix: "prod/"},
		{Bucket: "backups", Endpoint: "store.test", Region: "here", Prefix: "a/b/"},
	} {
		o.Credentials = testKeys
		s, err := OpenS3(o)
		assert.OK(t, err)
		through(s, func(r *http.Request) (int, string) {
			switch query := r.URL.Query(); {
			case o.Bucket == bucket && !(strings.HasPrefix(r.URL.Host, bucket+"."+zone) && strings.Contains(r.Header.Get("Authorization"), "/s3express/")):
				t.Errorf("%s was signed with %s", r.URL, r.Header.Get("Authorization"))
			case query.Has("session"):
				return 200, `<CreateSessionResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Credentials><AccessKeyId>a</AccessKeyId>` +
					"<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken></Credentials></CreateSessionResult>"
			case query.Get("prefix") == o.Prefix:
				return 200, page(o.Prefix+Snapshot{Cluster: 7}.Name(), "")
			}
			return 400, "<Error><Code>InvalidRequest</Code></Error>"
		})
		if all, err := s.List(t.Context()); len(all) != 1 || err != nil {
			t.Errorf("%+v: got %v and error %v", o, all, err)
		}
		assert.OK(t, s.Sweep(t.Context(), 7))
	}
}

func TestEndpointIsUsedAsGiven(t *testing.T) {
	for _, c := range [][3]string{
		{"s3.eu-west-1.amazonaws.com", "", "backups.s3.eu-west-1.amazonaws.com/"},
		{"s3.xx-new-1.amazonaws.com:8443", "path", "s3.xx-new-1.amazonaws.com:8443/backups/"},
		{"s3.dualstack.eu-west-1.amazonaws.com", "auto", "backups.s3.dualstack.eu-west-1.amazonaws.com/"},
		{"cos.test", "Virtual", "backups.cos.test/"},
		{"127.0.0.1:9000", "virtual", ""},
		{"cos.test", "dns", ""},
	} {
		got := ""
		s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: c[0], Addressing: c[1], Region: "eu-west-1", Credentials: testKeys})
		if err == nil {
			_, err = through(s, func(r *http.Request) (int, string) {
				got = r.URL.Host + r.URL.Path
				return 200, "<ListBucketResult/>"
			}).List(t.Context())
		}
		if got != c[2] || (err == nil) == (got == "") {
			t.Errorf("%q: got %q and error %v", c, got, err)
		}
	}
}

// A listing of many pages may take longer than a reader's patience. Two hiccups that far apart are not one outage.
func TestLongListingOutlastsHiccups(t *testing.T) {
	const pages = 200
	for _, hiccups := range [][]int{{1, 150}, {150, 1}, {150, 120, 199}} {
		simtime.Test(t, func(t *testing.T) {
			refused, names := 0, 0
			s := fakeBucket(t, S3Options{}, answers(func(r *http.Request) (int, string) {
				time.Sleep(time.Second)
				n, _ := strconv.Atoi(r.URL.Query().Get("continuation-token"))
				switch {
				case refused/tries < len(hiccups) && n == hiccups[refused/tries]:
					refused++
					return 503, "<Error><Code>SlowDown</Code></Error>"
				case n == pages-1:
					return 200, page("c/last", "")
				}
				return 200, page("c/"+strconv.Itoa(n), strconv.Itoa(n+1))
			}))
			if err := ListObjects(WithPatience(t.Context()), s, "c/", func(string, int64) { names++ }); err != nil || names != pages {
				t.Errorf("hiccups at the pages %v: got %d names and error %v", hiccups, names, err)
			}
		})
	}
}
