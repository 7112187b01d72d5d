package store

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/node/standby"
)

func (s *Store) newStandby() *standby.Standby {
	return standby.New(standby.Options{
		Source: s.opts.StandbyOf, InCharge: s.Group.InCharge, Timeout: s.Limits.Timeout, Relaxed: s.opts.Relaxed != nil, Logger: s.logger,
		Dir: func() string { return s.Snapshots.Dir() },
		Room: func(ctx context.Context) (size, quota int64, err error) {
			size, err = s.Size(ctx)
			return size, max(s.Limits.QuotaBytes, 0), err
		},
	})
}

// launchBackup lets the continuous backup begin. A standby first needs a whole copy, because no earlier moment could be restored.
func (s *Store) launchBackup(ctx context.Context, g *errgroup.Group) {
	if !s.standby.Active() {
		close(s.backup.launched)
		return
	}
	g.Go(func() error {
		if s.standby.AwaitCopy(ctx) {
			close(s.backup.launched)
		}
		return nil
	})
}
