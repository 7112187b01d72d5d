package destination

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

// ErrNoCredentials means that no source of credentials is configured.
var ErrNoCredentials = errors.New("backup: no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --backup-s3-credentials-file")

// CredentialSource is a place that has the credentials for a bucket.
type CredentialSource struct {
	// Name stands for the source in errors.
	Name string
	// Get is called for every request, unless its last result has an expiry. The client trusts the bucket's CAs.
	// An error must not quote a secret.
	Get func(ctx context.Context, client *http.Client) (credentials.Value, error)
	// OfMachine is set if every user of the machine has this source.
	OfMachine bool
}

// StaticKeys returns a source of keys that never change. The session token may be empty.
func StaticKeys(id, secret, token string) CredentialSource {
	return CredentialSource{Name: "AWS_ACCESS_KEY_ID", Get: func(context.Context, *http.Client) (credentials.Value, error) {
		return credentials.Value{AccessKeyID: id, SecretAccessKey: secret, SessionToken: token}, nil
	}}
}

func (s CredentialSource) read(ctx context.Context, client *http.Client) (credentials.Value, error) {
	v, err := s.Get(ctx, client)
	if err == nil && (v.AccessKeyID == "" || v.SecretAccessKey == "") { // minio would send unsigned requests
		err = errors.New("it has returned no keys")
	}
	if err != nil {
		return v, &sourceError{s.Name, err}
	}
	v.SignerType = credentials.SignatureV4
	return v, nil
}

// sourceError says which source of credentials has failed. It hides its cause from errors.Is: a missing file is no missing object.
type sourceError struct {
	name string
	err  error
}

func (e *sourceError) Error() string { return fmt.Sprintf("backup: %s: %v", e.name, e.err) }

// ExportCredentials returns the keys that s uses, as a credentials file with only the default profile. A service can use that file
// without the caller's variables and home directory. The result is nil if the machine's role applies. Keys that expire are refused.
func (s *S3Client) ExportCredentials(ctx context.Context) ([]byte, error) {
	from := s.o.Credentials
	if from.OfMachine {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, sourceTime)
	defer cancel()
	v, err := from.read(ctx, http.DefaultClient)
	if err != nil {
		return nil, err
	}
	if v.SessionToken != "" || !v.Expiration.IsZero() {
		return nil, fmt.Errorf("backup: %s: these credentials expire, and the server could not renew them: "+
			"use keys without a session token, or give --backup-s3-credentials-file", from.Name)
	}
	// After a space, a secret that begins with # or ; would be a comment.
	return fmt.Appendf(nil, "[default]\naws_access_key_id=%s\naws_secret_access_key=%s\n", v.AccessKeyID, v.SecretAccessKey), nil
}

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
	v, err := guarded(ctx, k.running, func(context.Context, *Watchdog) (credentials.Value, error) { return k.from.read(ctx, client) })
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
