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
	return p.lend(ctx, sqllog.CallerOf(ctx))
}

// LendRoot is like Lend, but the pass is for the user root. That user stands in for mvcc.ServerItself, which cannot be forwarded.
func (p *Passes) LendRoot(ctx context.Context) (_ context.Context, end func()) {
	return p.lend(ctx, &mvcc.Caller{User: mvcc.RootName})
}

func (p *Passes) lend(ctx context.Context, c *mvcc.Caller) (_ context.Context, end func()) {
	if c == nil {
		return ctx, func() {}
	}
	pass := rand.Text()
	p.callers.Store(pass, c)
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(passKey, pass)), func() { p.callers.Delete(pass) }
}

// Outlast makes the pass that ctx carries outlast the client's login: see ByName. Call it only after the store has accepted that login.
func (p *Passes) Outlast(ctx context.Context) {
	md, _ := metadata.FromOutgoingContext(ctx)
	for _, pass := range md.Get(passKey) {
		if c, ok := p.callers.Load(pass); ok {
			p.callers.CompareAndSwap(pass, c, ByName(c.(*mvcc.Caller)))
		}
	}
}

// ByName returns the user of a login, or nil if c is nil. The result stays valid when the user's password or the auth revision changes.
func ByName(c *mvcc.Caller) *mvcc.Caller {
	if c == nil {
		return nil
	}
	return &mvcc.Caller{User: c.User}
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
