package server

import (
	"context"
	"errors"
	"net"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
)

// Past is a server of a past state. It is given its log, so it never waits for data, and never begins again. See store.Options.Past.
type Past struct {
	*setup
	loadedStore
	front *front.Front
}

// OpenPast loads the store from the log, and binds the sockets. The options must be those of a server in memory.
// Call Run to serve. The caller must call Close, which leaves the log open.
func OpenPast(ctx context.Context, opts config.Options, env Environment, log equals.Log) (*Past, error) {
	p := &Past{setup: newSetup(opts, env)}
	if err := contain.Call(ctx, func() error { return p.open(ctx, log) }); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

func (p *Past) open(ctx context.Context, log equals.Log) error {
	parts, err := p.prepare((*setup).readForStore)
	if err != nil {
		return err
	}
	equal := equals.Options{LossPlan: p.lossPlan(), Self: func() equals.Self { return p.self(p.front.Endpoints) }}
	o := p.storeOptions(parts, p.sharedLog(log, equal), p.unshared())
	o.Past = true
	if p.loadedStore, err = p.loadStore(ctx, parts, o); err != nil {
		return err
	}
	if err := p.store.Start(ctx); err != nil {
		return err
	}
	p.front, err = p.bind(ctx, p.store, front.PeerTLS{}, front.NewWaiting(&p.opts, p.env.OwnsProcess))
	return err
}

// Run serves until ctx ends or serving fails.
func (p *Past) Run(ctx context.Context) error { return p.serve(ctx, p.front) }

// Sockets is like Process.Sockets.
func (p *Past) Sockets() []net.Addr { return p.front.Endpoints.Addresses() }
