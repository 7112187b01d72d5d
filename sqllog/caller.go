package sqllog

import (
	"context"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

type callerKey struct{}

// WithCaller returns a context that carries the caller of a request. With authentication on, the store refuses a request without
// a caller. It checks the rights that the caller has when the request is evaluated.
func WithCaller(ctx context.Context, c *mvcc.Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerOf returns the caller that WithCaller stored in ctx, or nil if there is none.
func CallerOf(ctx context.Context) *mvcc.Caller {
	c, _ := ctx.Value(callerKey{}).(*mvcc.Caller)
	return c
}

// mayRead returns an error if the roles in ix do not allow the caller to read the range.
func mayRead(ctx context.Context, ix *mvcc.Index, key, rangeEnd []byte) error {
	if !ix.AuthEnabled() {
		return nil
	}
	return ix.CheckRead(CallerOf(ctx), mvcc.NewRange(key, rangeEnd))
}
