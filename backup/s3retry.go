package backup

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file decides when a request to a bucket is sent again. minio repeats a request only briefly, and only until its headers have come.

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
	var reasons reminder.Reminder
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
	s *S3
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
	return min(firstStall+time.Duration(a.sent/minRate)*time.Second, objectStall)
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
func (s *S3) mayPass(err error) bool {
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
			return value, cause(ctx, err)
		}
	}
}

// attempt runs do once, under the protection of guardedFor. Each byte that is sent or received counts as progress.
func attempt[T any](ctx context.Context, a *attempts, do func(context.Context, minio.Core) (T, error)) (T, error) {
	s := a.s
	return guardedFor(ctx, a.stall(), s.running, func(ctx context.Context, p *watchdog) (value T, err error) {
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
