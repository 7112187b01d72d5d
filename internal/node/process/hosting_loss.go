package process

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
)

// This file handles the lost writes of a hosted store on Postgres that is not loaded. The errors wrap fs.ErrNotExist if its data are gone.

// MarkLostWrites marks the store's log if it lacks t.Seen, and then returns the revision of the loss. Otherwise it returns 0.
func (h *Hosting) MarkLostWrites(ctx context.Context, t Tenant) (revision int64, err error) {
	err = h.withLog(ctx, t, func(log drivers.Shared) error {
		lacks, err := t.Seen.MayBeLost(ctx, log)
		if lacks {
			revision, err = loss.NewDetector(log, t.Seen).MarkIfLost(ctx)
		}
		return err
	})
	return revision, err
}

// Now reads the wall clock.
func (h *Hosting) Now() time.Time { return h.opts.Machine.Now() }

// Accept is loss.Accept for the store's log.
func (h *Hosting) Accept(ctx context.Context, t Tenant, seen int64) (a loss.Accepted, err error) {
	err = h.withLog(ctx, t, func(log drivers.Shared) (err error) {
		a, err = loss.Accept(ctx, log, seen, h.Now())
		return err
	})
	return a, err
}

func (h *Hosting) withLog(ctx context.Context, t Tenant, fn func(drivers.Shared) error) error {
	log, err := h.RestoreTarget(t).Schema().Existing().Open(ctx)
	if err != nil {
		return err
	}
	return errors.Join(fn(log), log.Close())
}
