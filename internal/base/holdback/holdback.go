// Package holdback lets a caller delay the body of an upload after its headers were sent. That makes uploads overlap at the server.
// The delay travels in a context, so that the exported S3 client needs no method for it.
package holdback

import (
	"context"
	"io"
)

type key struct{}

// With returns a context whose uploads call wait before they send their body.
func With(ctx context.Context, wait func()) context.Context {
	return context.WithValue(ctx, key{}, gate(wait))
}

// Body returns r, with the context's delay before its first byte.
func Body(ctx context.Context, r io.Reader) io.Reader {
	if g, ok := ctx.Value(key{}).(gate); ok {
		return io.MultiReader(g, r)
	}
	return r
}

// gate is an empty reader that waits.
type gate func()

func (g gate) Read([]byte) (int, error) {
	g()
	return 0, io.EOF
}
