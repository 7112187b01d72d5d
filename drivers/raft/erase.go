package raft

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// erase waits at most eraseAttempts times erasePause for entries that are not yet committed, or that a slow member needs.
const eraseAttempts, erasePause = 50, 100 * time.Millisecond

// erase deletes all present files of the Raft log, because they have values that the database has scrubbed.
// A member that is down must then fetch a copy of the database.
func (n *node) erase(ctx context.Context) error {
	onLoop := func(fn func() error) error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute) // the loop takes no work while it retries a write
		defer cancel()
		result := make(chan error, 1)
		if err := n.do(ctx, func() { result <- fn() }); err != nil {
			return err
		}
		return <-result
	}
	if err := onLoop(n.wal.Retire); err != nil {
		return err
	}
	for attempt := 1; ; attempt++ {
		if err := n.log.saveAll(ctx); err != nil {
			return err
		}
		err := onLoop(func() error {
			if _, err := n.moveMarker(); err != nil {
				return err
			}
			snap, err := n.wal.Snapshot()
			if err != nil {
				return err
			}
			return n.wal.DropRetired(n.lastRemovable(snap.GetMetadata().GetIndex(), 0))
		})
		if !errors.Is(err, wal.ErrNeeded) || attempt == eraseAttempts || !wait.Sleep(ctx, erasePause) {
			return err
		}
	}
}
