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

// Passes lets a server call itself with the rights of a client. A pass is a random string that identifies the client.
// It is valid only in this process, until the client's call ends.
type Passes struct{ callers sync.Map }

// Lend returns a context in which the server can call itself with the rights of the client in ctx. The caller must call end.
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
