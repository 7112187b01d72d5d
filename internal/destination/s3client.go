package destination

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// dialTimeout is the same as in minio's own dialer.
const dialTimeout = 30 * time.Second

// trust is a cache for the S3 client's HTTP transport. The transport holds the trusted CAs, so it is rebuilt when the CA file changes.
type trust struct {
	file    string // the CA file; if empty, only the system's CAs are trusted
	secure  bool
	network machine.Network // nil: minio dials

	mu      sync.Mutex
	used    *pemfile.File // the CA file that the cached transport was built from
	current *http.Transport
}

// transport returns minio's transport with the additional CAs. If the CA file changes, requests in progress keep using the old transport.
func (t *trust) transport() (http.RoundTripper, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var file *pemfile.File
	if t.file != "" {
		var err error
		if file, err = pemfile.Read(t.file); err != nil {
			return nil, fmt.Errorf("backup: the CA file: %w", err)
		}
	}
	if t.current != nil && file.Same(t.used) {
		return t.current, nil
	}
	next, err := minio.DefaultTransport(t.secure)
	if err != nil {
		return nil, fmt.Errorf("backup: %w", err)
	}
	if t.network != nil {
		next.Proxy = nil // the process's proxy is on another network
		next.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			return t.network.Dial(ctx, &net.Dialer{Timeout: dialTimeout}, network, address)
		}
	}
	if file != nil {
		pool, err := x509.SystemCertPool()
		if err != nil {
			pool = x509.NewCertPool()
		}
		if err := file.AddAuthorities(pool, x509.ExtKeyUsageServerAuth); err != nil {
			return nil, fmt.Errorf("backup: the CA file: %w", err)
		}
		if next.TLSClientConfig == nil {
			next.TLSClientConfig = &tls.Config{MinVersion: tls.VersionTLS12}
		}
		next.TLSClientConfig.RootCAs = pool
	}
	if t.current != nil {
		t.current.CloseIdleConnections()
	}
	t.used, t.current = file, next
	return next, nil
}

// tries is the maximum number of attempts for a request that fails with a temporary error.
const tries = 3

// client returns a client that uses the current credentials and CAs.
func (s *S3Client) client() (*regionalClient, error) {
	if _, err := s.transport(); err != nil {
		return nil, err
	}
	region := s.region()
	if c := s.cached.Load(); c != nil && c.region == region {
		return c, nil
	}
	made, err := s.newClient(region)
	if err != nil {
		return nil, err
	}
	c := &regionalClient{made, region}
	s.cached.Store(c)
	return c, nil
}

// forgetAfter drops what may have made the bucket refuse a request: a region that minio has assumed, and credentials that were revoked.
func (s *S3Client) forgetAfter(err error) {
	refusal, ok := errors.AsType[minio.ErrorResponse](err)
	if !ok || refusal.StatusCode >= http.StatusTooManyRequests || errors.Is(err, ErrLocked) {
		return
	}
	if refusal.StatusCode == http.StatusPreconditionFailed || refusal.StatusCode == http.StatusConflict {
		return // the usual answers to CreateObject
	}
	s.cached.Store(nil)
	if refusal.StatusCode != http.StatusNotFound { // the bucket has accepted the credentials to say so
		s.keys.doubted.Store(true)
	}
}

const amazon = "https://s3.amazonaws.com"

// ParseEndpoint parses S3Options.Endpoint. The default scheme is https.
func ParseEndpoint(text string) (*url.URL, error) {
	text = cmp.Or(text, amazon)
	if !strings.Contains(text, "://") {
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || u.User != nil || strings.Trim(u.Path, "/") != "" || u.Scheme != "http" && u.Scheme != "https" {
		return nil, errors.New("backup: the bucket's endpoint must be a URL such as https://host:port")
	}
	// Convert the host to lower case. Otherwise minio does not recognize the endpoints of Amazon and Google.
	return &url.URL{Scheme: u.Scheme, Host: strings.ToLower(u.Host)}, nil
}

// chooseEndpoint sets s.endpoint and s.lookup from the options.
func (s *S3Client) chooseEndpoint() (err error) {
	o := &s.o
	if s.endpoint, err = ParseEndpoint(o.Endpoint); err != nil {
		return err
	}
	if s3utils.IsS3ExpressBucket(o.Bucket) && s3utils.IsAmazonEndpoint(*s.endpoint) {
		if o.Region = cmp.Or(s3utils.GetRegionFromURL(*s.endpoint), o.Region); o.Region == "" {
			return errors.New("backup: a directory bucket needs --backup-s3-region")
		}
		// minio signs rightly only with this host. It sends the requests to the bucket's zone.
		s.endpoint.Host = "s3express-control." + o.Region + ".amazonaws.com"
	}
	fitsHost := s3utils.CheckValidBucketNameStrict(o.Bucket) == nil
	switch strings.ToLower(o.Addressing) {
	case "", "auto":
		if !fitsHost {
			s.lookup = minio.BucketLookupPath
		}
	case "path":
		s.lookup = minio.BucketLookupPath
	case "virtual":
		if !fitsHost || net.ParseIP(s.endpoint.Hostname()) != nil {
			return fmt.Errorf("backup: --backup-s3-addressing=virtual needs a host name, and %s.%s is none", o.Bucket, s.endpoint.Hostname())
		}
		s.lookup = minio.BucketLookupDNS
	default:
		return fmt.Errorf("backup: --backup-s3-addressing must be auto, path or virtual: %q", o.Addressing)
	}
	return nil
}

// newClient returns a client that keeps to a given endpoint. minio would replace each of Amazon's by a dualstack one, which a private
// endpoint may not serve. Only Amazon's global name still leads to the bucket's region.
func (s *S3Client) newClient(region string) (*minio.Client, error) {
	c, err := minio.New(s.endpoint.Host, &minio.Options{
		Creds: credentials.New(&s.keys), Secure: s.endpoint.Scheme == "https", Transport: transport{s}, Region: region,
		MaxRetries: tries, BucketLookup: s.lookup,
	})
	if err != nil || s.o.Endpoint == "" {
		return c, err
	}
	c.SetS3EnableDualstack(strings.Contains(strings.ToLower(s.o.Endpoint), "dualstack"))
	if s3utils.GetRegionFromURL(*s.endpoint) != "" && !s3utils.IsS3ExpressBucket(s.o.Bucket) && !strings.Contains(s.o.Bucket, ".") {
		c.SetS3TransferAccelerate(s.endpoint.Host) // it only fixes the host. minio refuses it for a name with a dot
	}
	return c, nil
}

// The code below finds a bucket's region. minio asks with GetBucketLocation, and assumes us-east-1 if a policy denies that. The bucket
// then refuses each request, but names its region.

// regionalClient is a client with the region that it was made for. That is empty if minio asks for it.
type regionalClient struct {
	*minio.Client
	region string
}

// givenRegion returns the region of the options or of the endpoint, or "".
func (s *S3Client) givenRegion() string {
	return cmp.Or(s.o.Region, s3utils.GetRegionFromURL(*s.endpoint))
}

// region returns the region that was given or learned, or "".
func (s *S3Client) region() string {
	learned, _ := s.learnedRegion.Load().(string)
	return cmp.Or(s.givenRegion(), learned)
}

// inRegion is like send, but calls do again if the bucket has refused it and named a new region.
func (s *S3Client) inRegion(do func(*minio.Client) error) error {
	moved, err := s.send(do)
	if moved {
		_, err = s.send(do)
	}
	return err
}

// send calls do with a client. It reports whether do's error has named a region that later clients will use instead.
func (s *S3Client) send(do func(*minio.Client) error) (moved bool, _ error) {
	c, err := s.client()
	if err != nil {
		return false, err
	}
	err = do(c.Client)
	refusal, _ := errors.AsType[minio.ErrorResponse](err)
	status := refusal.StatusCode
	switch {
	case refusal.Region == "", refusal.Region == c.region, status < http.StatusMultipleChoices, status > http.StatusForbidden:
		return false, err
	case s.givenRegion() == "":
		s.learnedRegion.Store(refusal.Region)
		return true, err
	case status == http.StatusForbidden: // some servers accept any region, and name theirs in every error
		return false, err
	}
	return false, fmt.Errorf("%w (the bucket is in the region %q, not %q: check --backup-s3-region, AWS_REGION and the endpoint)", err, refusal.Region, c.region)
}

// observer follows the HTTP requests of one call. It travels in their context, under observerKey.
type observer struct {
	watchdog *Watchdog
	pages    map[string]int // how often each page of a listing was requested, by its token
}

type observerKey struct{}

// maxPage is how much of a listing's page is read at once. A page of 1,000 names has less than 1 MB.
const maxPage = 4 << 20

// transport sends the requests of an S3's client. It reports progress, and checks what minio takes on trust in a listing.
type transport struct{ s *S3Client }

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
		r.Body = readCloser{progressReader{r.Body, o.watchdog.Beat}, r.Body}
	}
	answer, err := next.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	var body io.Reader = progressReader{answer.Body, o.watchdog.Beat}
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

// The code below decides when a request to a bucket is sent again. minio repeats a request only briefly, and only until its headers have come.

const (
	// firstStall is how long the first attempt may make no progress. One connection hangs more often than a whole bucket.
	firstStall = 5 * time.Second
	// patience is how long a patient caller goes on without progress.
	patience = 90 * time.Second
)

// requestBackoff is the pause between the attempts of a patient caller.
var requestBackoff = wait.Backoff{First: 250 * time.Millisecond, Max: 4 * time.Second}

type (
	patienceKey struct{}
	warnKey     struct{}
)

// WithPatience returns a context whose calls to a bucket outlast an outage of 90 seconds. It is for callers that do not try again themselves.
func WithPatience(ctx context.Context) context.Context {
	return context.WithValue(ctx, patienceKey{}, true)
}

// WithWarnings returns a context whose calls to a bucket report the failures that they wait for or work around. Each reason is
// reported once a minute. fn may be called concurrently.
func WithWarnings(ctx context.Context, fn func(error)) context.Context {
	var reasons logging.Reminder
	return context.WithValue(ctx, warnKey{}, func(err error) {
		if reasons.Due(err.Error()) {
			fn(err)
		}
	})
}

func warn(ctx context.Context, err error) {
	if fn, ok := ctx.Value(warnKey{}).(func(error)); ok {
		fn(err)
	}
}

// attempts counts the failures of one call since its last progress.
type attempts struct {
	s *S3Client
	// sent is the size of an upload. The kernel buffers it, so a slow link shows no progress for a while.
	sent   int
	failed int
	since  time.Time
}

// stall returns how long the next attempt may make no progress.
func (a *attempts) stall() time.Duration {
	if a.failed > 0 {
		return objectStall
	}
	return min(firstStall+time.Duration(a.sent/MinRate)*time.Second, objectStall)
}

// again takes the error of an attempt. It waits, and reports whether to make another.
func (a *attempts) again(ctx context.Context, err error) bool {
	if a.s.forgetAfter(err); err == nil || ctx.Err() != nil || !a.s.mayPass(err) {
		return false
	}
	if a.failed++; a.failed == 1 {
		a.since = time.Now()
		if errors.Is(err, ErrStalled) || errors.Is(err, errCut) {
			warn(ctx, fmt.Errorf("asking %s again: %w", a.s, err))
			return true
		}
	}
	if ctx.Value(patienceKey{}) == nil || time.Since(a.since) >= patience {
		return false
	}
	if request, ok := errors.AsType[*url.Error](err); ok {
		err = request.Err // the name of each object would make a new reason
	}
	warn(ctx, fmt.Errorf("waiting up to %v for %s: %w", patience, a.s, err))
	return wait.Sleep(ctx, requestBackoff.Pause(a.failed))
}

// mayPass reports whether a failure may end by itself. A wrong name, key or certificate does not.
func (s *S3Client) mayPass(err error) bool {
	if refusal, ok := errors.AsType[minio.ErrorResponse](err); ok {
		status := refusal.StatusCode
		return status >= 500 && status != http.StatusNotImplemented || status == http.StatusTooManyRequests || status == http.StatusRequestTimeout ||
			refusal.Code == "RequestTimeout" || refusal.Code == "ExpiredToken" && s.answered.Load()
	}
	if name, ok := errors.AsType[*net.DNSError](err); ok && name.IsNotFound || errors.As(err, new(*sourceError)) {
		return s.answered.Load()
	}
	for _, lasting := range []error{errNoListing, errCircle, errTooSlow, http.ErrSchemeMismatch} {
		if errors.Is(err, lasting) {
			return false
		}
	}
	return errors.Is(err, ErrStalled) || errors.Is(err, errCut) ||
		errors.As(err, new(*url.Error)) && !errors.As(err, new(*tls.CertificateVerificationError))
}

// request repeats a call until it succeeds, or until attempts.again returns false.
func request[T any](ctx context.Context, a attempts, do func(context.Context, minio.Core) (T, error)) (T, error) {
	for {
		if value, err := attempt(ctx, &a, do); !a.again(ctx, err) {
			return value, Cause(ctx, err)
		}
	}
}

// attempt runs do once, under the protection of guardedFor. Each byte that is sent or received counts as progress.
func attempt[T any](ctx context.Context, a *attempts, do func(context.Context, minio.Core) (T, error)) (T, error) {
	s := a.s
	return guardedFor(ctx, a.stall(), s.running, func(ctx context.Context, p *Watchdog) (value T, err error) {
		err = s.inRegion(func(c *minio.Client) (err error) {
			value, err = do(context.WithValue(ctx, observerKey{}, &observer{watchdog: p}), minio.Core{Client: c})
			return err
		})
		if err == nil {
			s.answered.Store(true)
		}
		return value, err
	})
}
