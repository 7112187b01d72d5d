package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// A source has sourceTime to answer. While the last credentials are usable, requests wait only for the first renewalTime of that.
	sourceTime, renewalTime = 30 * time.Second, 2 * time.Second
	// renewalPause follows a failed renewal of credentials that expire, and a slow one of those that do not.
	renewalPause = 30 * time.Second
)

// keyring gives the clients of an S3 their credentials. Those that expire, such as a role's, serve for most of their life. Others are
// read for every request. If the source fails, the last credentials serve for as long as they are valid.
//
// One renewal runs at a time, and it outlives the requests that wait for it. So a slow source delivers, however impatient they are.
type keyring struct {
	from    CredentialSource
	running calls
	doubted atomic.Bool // the bucket has refused the last credentials

	mu      sync.Mutex
	last    credentials.Value
	renew   time.Time
	renewal *renewal // nil unless one runs
	hung    bool     // the last renewal has timed out
}

// renewal is one question to the source. err is set before done is closed.
type renewal struct {
	began time.Time
	done  chan struct{}
	err   error
}

// IsExpired implements credentials.Provider. It turns minio's own cache off.
func (k *keyring) IsExpired() bool { return true }

// Retrieve implements credentials.Provider.
func (k *keyring) Retrieve() (credentials.Value, error) {
	return k.RetrieveWithCredContext(&credentials.CredContext{Client: http.DefaultClient})
}

// RetrieveWithCredContext implements credentials.Provider.
func (k *keyring) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	ctx := cmp.Or(cc.Context, context.Background())
	k.mu.Lock()
	defer k.mu.Unlock()
	doubted := k.doubted.Swap(false)
	if !doubted && k.valid() && time.Now().Before(k.renew) {
		return k.last, nil
	}
	if k.renewal == nil {
		k.renewal = &renewal{began: time.Now(), done: make(chan struct{})}
		go k.run(context.WithoutCancel(ctx), cc.Client)
	}
	r := k.renewal
	// Refused credentials are usually useless, so the request waits for new ones. But a bucket may just forbid one kind of request.
	var impatient <-chan time.Time
	if k.valid() && (!doubted || k.hung) {
		impatient = time.After(renewalTime - time.Since(r.began))
	}
	var err error
	k.mu.Unlock()
	select {
	case <-r.done:
		err = r.err
	case <-impatient:
	case <-ctx.Done():
		err = ctx.Err()
	}
	k.mu.Lock()
	if err != nil && !k.valid() {
		return credentials.Value{}, err
	}
	return k.last, nil
}

func (k *keyring) valid() bool {
	return k.last.AccessKeyID != "" && (k.last.Expiration.IsZero() || time.Now().Before(k.last.Expiration))
}

// run carries out k.renewal.
func (k *keyring) run(ctx context.Context, client *http.Client) {
	ctx, cancel := context.WithTimeout(ctx, sourceTime)
	defer cancel()
	// A credential_process or a file system may hang, whatever the context says.
	v, err := guarded(ctx, k.running, func(context.Context, *watchdog) (credentials.Value, error) { return k.from.read(ctx, client) })
	if errors.Is(err, context.DeadlineExceeded) {
		err = &sourceError{k.from.Name, errors.New("it does not respond")}
	}

	k.mu.Lock()
	r, stays := k.renewal, err != nil && k.valid()
	k.renewal, k.hung = nil, ctx.Err() != nil
	if err == nil {
		k.last = v
	}
	switch expires := !k.last.Expiration.IsZero(); {
	case expires && err == nil:
		k.renew = v.Expiration.Add(-time.Until(v.Expiration).Abs() / 5)
	case expires, time.Since(r.began) >= renewalTime:
		k.renew = time.Now().Add(renewalPause)
	default:
		k.renew = time.Time{}
	}
	k.mu.Unlock()

	if stays {
		warn(ctx, fmt.Errorf("the last credentials stay in use: %w", err))
	}
	r.err = err
	close(r.done)
}
