package backup

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"regexp"
)

// observer follows the HTTP requests of one call. It travels in their context, under observerKey.
type observer struct {
	watchdog *watchdog
	pages    map[string]int // how often each page of a listing was requested, by its token
}

type observerKey struct{}

// maxPage is how much of a listing's page is read at once. A page of 1,000 names has less than 1 MB.
const maxPage = 4 << 20

// transport sends the requests of an S3's client. It reports progress, and checks what minio takes on trust in a listing.
type transport struct{ s *S3 }

var (
	errNoListing = errors.New("the response is not the listing of a bucket: check --backup-s3-endpoint")
	errCircle    = errors.New("the server repeats a page of the listing without end")

	listingRoot = regexp.MustCompile(`<(\w+:)?List(Bucket|Objects)`)
)

// RoundTrip implements http.RoundTripper.
func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	next, err := t.s.transport()
	if err != nil {
		if r.Body != nil {
			r.Body.Close()
		}
		return nil, err
	}
	o, ok := r.Context().Value(observerKey{}).(*observer)
	if !ok {
		return next.RoundTrip(r)
	}
	query := r.URL.Query()
	lists := query.Has("list-type")
	if lists && o.repeats(query.Get("start-after")+" "+query.Get("continuation-token")) {
		return nil, errCircle
	}
	if r.Body != nil && r.Body != http.NoBody {
		r = r.Clone(r.Context())
		r.Body = readCloser{progressReader{r.Body, o.watchdog.beat}, r.Body}
	}
	answer, err := next.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	var body io.Reader = progressReader{answer.Body, o.watchdog.beat}
	if lists && answer.StatusCode == http.StatusOK {
		// minio repeats the request if the page is cut here, but not if it is cut later.
		page, err := io.ReadAll(io.LimitReader(body, maxPage))
		if err == nil && !listingRoot.Match(page[:min(len(page), 1024)]) {
			err = errNoListing // minio would take a web page for an empty listing, and a server would then start without its data
		}
		if err != nil {
			return nil, errors.Join(err, answer.Body.Close())
		}
		body = io.MultiReader(bytes.NewReader(page), body)
	}
	answer.Body = readCloser{body, answer.Body}
	return answer, nil
}

// repeats counts a request for a page. It reports whether there were more than retries explain.
func (o *observer) repeats(token string) bool {
	if o.pages == nil {
		o.pages = map[string]int{}
	}
	o.pages[token]++
	return o.pages[token] > tries
}

type readCloser struct {
	io.Reader
	io.Closer
}
