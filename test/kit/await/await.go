// Package await lets a test wait for a condition that nothing announces.
package await

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"
)

// Limit is the longest wait of a test. It is far above what a busy machine needs, so only a hang reaches it.
const Limit = time.Minute

// Context returns a context that ends after Limit, so that no call hangs forever.
func Context(tb testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(tb.Context(), Limit)
	tb.Cleanup(cancel)
	return ctx
}

// Until polls until done returns true. It fails the test if that takes longer than Limit.
func Until(tb testing.TB, what string, done func() bool) {
	tb.Helper()
	Success(tb, what, func(context.Context) error {
		if !done() {
			return errNotYet
		}
		return nil
	})
}

var errNotYet = errors.New("it has not happened")

// Success polls until check returns nil. It fails the test with the last error if that takes longer than Limit.
func Success(tb testing.TB, what string, check func(context.Context) error) {
	tb.Helper()
	// The test's own context is not used, because it has ended when a cleanup waits.
	ctx, cancel := context.WithTimeout(context.Background(), Limit)
	defer cancel()
	if err := Poll(ctx, what, check); err != nil {
		tb.Fatal(err)
	}
}

// Value receives from c. It fails the test if that takes longer than Limit.
func Value[T any](tb testing.TB, what string, c <-chan T) (value T) {
	tb.Helper()
	select {
	case value = <-c:
	case <-time.After(Limit):
		tb.Fatalf("waited %v for %s", Limit, what)
	}
	return value
}

// Poll calls check until it returns nil or an error from GiveUp. If ctx ends first, the result wraps the last error of check.
//
// Each pause is a twentieth of the time waited so far, between a millisecond and a second. So a short wait ends promptly, and a long one
// leaves the processor to the servers.
func Poll(ctx context.Context, what string, check func(context.Context) error) error {
	start := time.Now()
	var last error
	for {
		err := check(ctx)
		if err == nil {
			return nil
		}
		if stop, ok := errors.AsType[final](err); ok {
			return fmt.Errorf("waiting for %s: %w", what, stop.error)
		}
		if last == nil || ctx.Err() == nil {
			last = err // an error from before ctx ended says more than the cancellation
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("waited %v for %s: %w: %w", time.Since(start).Round(time.Millisecond), what, ctx.Err(), last)
		case <-time.After(min(max(time.Millisecond, time.Since(start)/20), time.Second)):
		}
	}
}

// GiveUp marks an error that more waiting cannot mend, such as the exit of a server. A check that returns it ends the wait.
func GiveUp(err error) error { return final{err} }

type final struct{ error }

func (f final) Unwrap() error { return f.error }
