package process

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/server/config"
)

// Past is a server of a past state. It is given its log, so it never waits for data, and never begins again. See store.Options.Past.
type Past struct{ *standalone }

// OpenPast loads the store from the log, and binds the sockets. The options must be those of a server in memory.
// Call Run to serve. The caller must call Close, which leaves the log open.
func OpenPast(ctx context.Context, opts config.Options, host Host, log equals.Log) (*Past, error) {
	p := &Past{newStandalone(opts, host)}
	if err := contain.Call(ctx, func() error { return p.prepare(ctx, log) }); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

func (p *Past) prepare(ctx context.Context, log equals.Log) error {
	if err := p.configure(""); err != nil {
		return err
	}
	p.useSharedLog(log, p.equalOptions())
	o, err := p.storeOptions(p.unshared())
	if err != nil {
		return err
	}
	o.Past = true
	if err := p.openStore(ctx, o); err != nil {
		return err
	}
	return p.bind(ctx)
}
