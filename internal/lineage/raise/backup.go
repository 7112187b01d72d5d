package raise

import (
	"context"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// Backup is a backup that a server asks once, when it starts. It asks again only if the backup has vanished.
//
// A running store has not gone back, so a history that appears later is a clone's. If the server raised the store for it, two clones would
// outbid each other for ever.
type Backup struct {
	guard *Guard
	list  func(context.Context) (Evidence, error)

	listing turn
	listed  atomic.Bool
}

// AddBackup adds a backup, which the function lists. It must be called before Run.
func (g *Guard) AddBackup(list func(context.Context) (Evidence, error)) *Backup {
	b := &Backup{guard: g, list: list, listing: make(turn, 1)}
	g.backups = append(g.backups, b)
	return b
}

// Ask returns when the backup has been compared with the store. A part that has just reached the backup calls it, so that the raise
// need not wait for the Guard's next attempt.
func (b *Backup) Ask(ctx context.Context) error {
	if err := b.listOnce(ctx); err != nil {
		return err
	}
	return b.guard.compare(ctx)
}

// Forget makes the next Ask list the backup again. The first listing may have been of a directory whose share was not mounted yet.
func (b *Backup) Forget() { b.listed.Store(false) }

func (b *Backup) listOnce(ctx context.Context) error {
	return b.listing.with(ctx, func() error {
		if b.listed.Load() {
			return nil
		}
		evidence, err := b.list(ctx)
		if err == nil {
			b.listed.Store(true)
			b.guard.Learn(evidence)
		}
		return err
	})
}

// keepListing tries until the backup answers. It sends to tried after the first attempt. The backup's own conditions report its errors.
func (b *Backup) keepListing(ctx context.Context, tried chan<- struct{}) {
	err := b.listOnce(ctx)
	tried <- struct{}{}
	for failures := 1; err != nil && wait.Sleep(ctx, retry.Pause(failures)); failures++ {
		err = b.listOnce(ctx)
	}
}
