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
func (c calls) run(ctx context.Context, do func() ([]byte, error)) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	tokens := c.direct
	if ctx.Value(listingKey{}) != nil {
		tokens = c.listing
	}
	select {
	case tokens <- struct{}{}:
	case <-ctx.Done():
		return nil, fmt.Errorf("no response to earlier calls: %w", ctx.Err())
	}
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = do()
		<-tokens
		done <- err
	}()
	select {
	case err := <-done:
		return data, err
	case <-ctx.Done():
		return nil, fmt.Errorf("no answer: %w", ctx.Err())
	}
}

// list is like run, for a call that returns names.
func (c calls) list(ctx context.Context, call func() ([]string, error)) ([]string, error) {
	var names []string
	if _, err := c.run(ctx, func() (_ []byte, err error) {
		names, err = call()
		return nil, err
	}); err != nil {
		return nil, err // the call may still run, and set the names
	}
	return names, nil
}
