package host

import (
	"context"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/node/process"
)

// disarmIfRoom is called when a store has been loaded, as after each change of its quota. A provider has no certificate of the store, and
// cannot disarm NOSPACE as a client would.
func (h *Host) disarmIfRoom(ctx context.Context, name string, p *process.HostedStore) {
	disarm := func() (ended bool) {
		err := contain.Call(ctx, func() (err error) {
			ended, err = p.Store().DisarmIfRoom(ctx)
			return err
		})
		if err != nil && ctx.Err() == nil {
			h.logger.Warn("the alarm NOSPACE stays until the store is loaded again", "store", name, "error", err)
		}
		return ended
	}
	if !disarm() || h.database == nil {
		return
	}
	h.running.Go(func() { // a host that still has the old quota may raise the alarm again
		if h.catalog.AwaitHosts(ctx, h.Listing().Version) == nil {
			_, _ = p.Store().Data.Linearizable(ctx) // after a failure the last known state must do
			disarm()
		}
	})
}
