package destination

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func sourceOf(get func(context.Context) (credentials.Value, error)) CredentialSource {
	return CredentialSource{Name: "the source", Get: func(ctx context.Context, _ *http.Client) (credentials.Value, error) { return get(ctx) }}
}

func forAnHour(id string) credentials.Value {
	return credentials.Value{AccessKeyID: id, SecretAccessKey: "s", Expiration: time.Now().Add(time.Hour)}
}

func TestFailingSourceKeepsValidCredentials(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var failure error
		k := &keyring{running: make(calls, maxCalls), from: sourceOf(func(context.Context) (credentials.Value, error) { return forAnHour("ROLE"), failure })}
		expect := func(want string) {
			t.Helper()
			var warning error
			v, err := k.RetrieveWithCredContext(&credentials.CredContext{Context: WithWarnings(t.Context(), func(err error) { warning = err })})
			assert.Equal(t, fmt.Sprintf("%s, %v, %v", v.AccessKeyID, err, warning), want)
		}
		expect("ROLE, <nil>, <nil>")
		failure = errors.New("down")
		time.Sleep(55 * time.Minute)
		expect("ROLE, <nil>, the last credentials stay in use: backup: the source: down")
		time.Sleep(10 * time.Minute)
		expect(", backup: the source: down, <nil>")
		failure = nil
		expect("ROLE, <nil>, <nil>")
	})
}

func TestHangingSourceKeepsValidCredentials(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		answers := make(chan credentials.Value, 1)
		defer close(answers)
		answers <- credentials.Value{AccessKeyID: "KEY", SecretAccessKey: "secret"}
		k := &keyring{running: make(calls, maxCalls), from: sourceOf(func(context.Context) (credentials.Value, error) { return <-answers, nil })}
		for range 2 {
			if v, err := k.Retrieve(); v.AccessKeyID != "KEY" || err != nil {
				t.Errorf("got the key %q and error %v", v.AccessKeyID, err)
			}
		}
	})
}

// The source is slower than a request waits for it. All sources share the keyring, so one that runs in simulated time stands for them.
func TestSlowSourceDeliversNewKeys(t *testing.T) {
	const takes = renewalTime + time.Second
	for name, refused := range map[string]bool{"after a refusal": true, "before the old ones expire": false} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				var issued, accepted, used atomic.Value
				issued.Store("OLD")
				accepted.Store("")
				s := fakeBucket(t, S3Options{}, answers(func(r *http.Request) (int, string) {
					used.Store(regexp.MustCompile(`Credential=(\w*)`).FindStringSubmatch(r.Header.Get("Authorization"))[1])
					if only := accepted.Load(); only != "" && only != used.Load() {
						return 403, "<Error><Code>InvalidAccessKeyId</Code></Error>"
					}
					return 200, ""
				}))
				s.keys.from = sourceOf(func(ctx context.Context) (credentials.Value, error) {
					if !wait.Sleep(ctx, takes) {
						return credentials.Value{}, ctx.Err()
					}
					return forAnHour(issued.Load().(string)), nil
				})
				put := func() error { return s.PutObject(t.Context(), "c/1", nil) }
				assert.OK(t, put())
				issued.Store("NEW")
				if refused {
					accepted.Store("NEW")
					if put() == nil {
						t.Fatal("the bucket has accepted the old keys")
					}
				} else {
					time.Sleep(50 * time.Minute)
					assert.OK(t, put())
					time.Sleep(takes)
				}
				if err := put(); err != nil || used.Load() != "NEW" {
					t.Errorf("got the key %s and error %v", used.Load(), err)
				}
				time.Sleep(time.Minute) // a renewal may still run
			})
		})
	}
}

// A bucket that forbids one kind of request refuses often. A source that hangs must then hold up only one request.
func TestHangingSourceIsAwaitedOnce(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		answers := make(chan credentials.Value, 1)
		defer close(answers)
		answers <- credentials.Value{AccessKeyID: "KEY", SecretAccessKey: "secret"}
		k := &keyring{running: make(calls, maxCalls), from: sourceOf(func(context.Context) (credentials.Value, error) { return <-answers, nil })}
		for i := range 4 {
			began := time.Now()
			if v, err := k.Retrieve(); v.AccessKeyID != "KEY" || err != nil || i > 1 && time.Since(began) > renewalTime {
				t.Errorf("request %d: got the key %q and error %v after %v", i, v.AccessKeyID, err, time.Since(began))
			}
			k.doubted.Store(true)
		}
	})
}
