package witness

import (
	"context"
	"fmt"
)

// maxCalls limits the calls of one kind that run at a time in one place. Further calls wait. A call that hangs in the kernel keeps its thread.
const maxCalls = 16

// calls has a token for each running call. The calls for a listing have their own, so an old record that hangs holds up no claim.
type calls struct{ direct, listing chan struct{} }

func newCalls() calls { return calls{make(chan struct{}, maxCalls), make(chan struct{}, maxCalls)} }

type listingKey struct{}

// forListing marks the context of such calls.
func forListing(ctx context.Context) context.Context {
	return context.WithValue(ctx, listingKey{}, true)
}

// run returns the result of do, or an error as soon as ctx ends. So do may outlive the call, and must share no memory with the caller.
func run[T any](ctx context.Context, c calls, do func() (T, error)) (none T, _ error) {
	if err := ctx.Err(); err != nil {
		return none, err
	}
	tokens := c.direct
	if ctx.Value(listingKey{}) != nil {
		tokens = c.listing
	}
	select {
	case tokens <- struct{}{}:
	case <-ctx.Done():
		return none, fmt.Errorf("no response to earlier calls: %w", ctx.Err())
	}
	var value T
	done := make(chan error, 1)
	go func() {
		var err error
		value, err = do()
		<-tokens
		done <- err
	}()
	select {
	case err := <-done:
		return value, err
	case <-ctx.Done():
		return none, fmt.Errorf("no answer: %w", ctx.Err())
	}
}
