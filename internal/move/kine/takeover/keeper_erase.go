package takeover

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
)

// This file gives the space of deleted keys back, and erases the copies that SQLite leaves when it moves rows between pages.

// shrinkRetry is the pause after a shrink has failed, because each attempt may write the whole file.
const shrinkRetry = time.Hour

// errNotErased comes from a round that has brought the file up to date.
var errNotErased = errors.New("the file may still have deleted values")

// Erase brings the file up to date, and leaves no other value in it or in its WAL. Run does the work.
func (k *Keeper) Erase(ctx context.Context) error {
	result := make(chan error, 1)
	select {
	case k.erasures <- result:
		return <-result
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (k *Keeper) erase(ctx context.Context) error {
	err := k.round(ctx, erasing)
	switch {
	case err == nil:
		return nil
	case kinetable.IsFull(err), errors.Is(err, mounts.ErrReserve):
		err = fmt.Errorf("%w: %w", drivers.ErrNoSpace, err) // keelson reclaim then advises to free space
	}
	return fmt.Errorf("erase deleted values from %s: %w", k.file.File, err)
}

// shrink rewrites an up-to-date file for Erase, or if most of it is free.
func (k *Keeper) shrink(ctx context.Context, step step) error {
	s := &k.file
	used, free, err := s.table.Space(ctx)
	isWorthIt := step == later && free > max(used, smallUpdate) && time.Since(k.shrinkFailed) > shrinkRetry
	if err != nil || !isWorthIt && step != erasing {
		return err
	}
	if err = s.checkRoomToUpdate(used, 0); err == nil {
		err = s.update(ctx, (*kinetable.Update).Vacuum)
		k.header = s.marks.Header
	}
	switch {
	case err != nil:
		k.shrinkFailed = time.Now()
		s.Logger.Warn("kine's file could not be shrunk, and may still have deleted values", "file", s.File, "error", err)
	case s.walHeld:
		err = errors.New("another program is reading it")
	default:
		return nil
	}
	return fmt.Errorf("%w: %w", errNotErased, err)
}
