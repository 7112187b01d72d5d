package destination

import (
	"context"
	"io"
)

// This file lets a caller delay the body of an upload after its headers were sent. That makes uploads overlap at the server. The delay
// travels in a context, so that the exported S3 client needs no method for it.

type uploadDelayKey struct{}

// WithUploadDelay returns a context whose uploads call wait before they send their body.
func WithUploadDelay(ctx context.Context, wait func()) context.Context {
	return context.WithValue(ctx, uploadDelayKey{}, waitingReader(wait))
}

// DelayedBody returns r, with the context's delay before its first byte.
func DelayedBody(ctx context.Context, r io.Reader) io.Reader {
	if g, ok := ctx.Value(uploadDelayKey{}).(waitingReader); ok {
		return io.MultiReader(g, r)
	}
	return r
}

// waitingReader is an empty reader that waits.
type waitingReader func()

func (g waitingReader) Read([]byte) (int, error) {
	g()
	return 0, io.EOF
}
