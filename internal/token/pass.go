package token

import (
	"context"
	"crypto/rand"
	"sync"

	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// passKey is the gRPC metadata key that carries a pass.
const passKey = "keelson-pass"

// Passes lets a server send requests to itself with the permissions of a client. Such a request carries a "pass": a random string that
// identifies the client. A pass is valid only in this process, and only until the client's call ends.
type Passes struct{ callers sync.Map }

// Lend creates a pass for the client in ctx, if any, and returns a context that carries the pass. Requests sent with that context have
// the client's permissions. The caller must call the returned function, which makes the pass invalid.
func (p *Passes) Lend(ctx context.Context) (_ context.Context, end func()) {
	c := sqllog.CallerOf(ctx)
	if c == nil {
		return ctx, func() {}
	}
	pass := rand.Text()
	p.callers.Store(pass, c)
	return metadata.AppendToOutgoingContext(ctx, passKey, pass), func() { p.callers.Delete(pass) }
}

// Caller returns the client that the pass in ctx identifies, or nil if there is no valid pass.
func (p *Passes) Caller(ctx context.Context) *mvcc.Caller {
	names := metadata.ValueFromIncomingContext(ctx, passKey)
	if p == nil || len(names) == 0 {
		return nil
	}
	c, _ := p.callers.Load(names[0])
	caller, _ := c.(*mvcc.Caller)
	return caller
}
