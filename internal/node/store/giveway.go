package store

import (
	"context"
	"errors"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file deletes compacted history before it fills the disk. That history is kept only for --history-retention or for a Hold, and
// neither is worth a store that can no longer write.

// rowBytes is the approximate size of an entry without its key and value.
const rowBytes = 96

func (s *Store) keptBytes() int64 {
	kept := s.Data.RetentionStats()
	return kept.Bytes + rowBytes*kept.Entries
}

// crowdsDisk reports whether the compacted history must give way.
func (s *Store) crowdsDisk(ctx context.Context) bool {
	if s.opts.Storage.Database == "" {
		return false
	}
	_, data, err := s.log.Size(ctx)
	if err != nil {
		return false
	}
	space := mounts.SpaceFor(s.opts.Storage.Database, data)
	if err := s.diskFailure(); errors.Is(err, drivers.ErrNoSpace) && !errors.Is(err, mounts.ErrReserve) {
		space = mounts.SpaceOf(filepath.Dir(s.opts.Storage.Database)) // free pages are of no use until they can be saved
	}
	return space.Crowds(s.keptBytes())
}

// giveWay scrubs while the history crowds the disk, until ctx ends. The compactor alone is too slow for a small disk.
func (s *Store) giveWay(ctx context.Context) error {
	if s.updated == nil {
		return nil
	}
	for {
		space := mounts.SpaceOf(filepath.Dir(s.opts.Storage.Database))
		s.diskBytes.Store(space.Total)
		pause, idle := space.Pause(), checkInterval
		if space.Short() {
			idle = time.Second // refused writes cause no update
		}
		for !space.Ample() && s.crowdsDisk(ctx) {
			before := s.keptBytes()
			if s.Compactor.Finish(ctx) != nil || s.keptBytes() == before { // the compactor logs a failure that lasts
				pause = time.Second
				break
			}
		}
		if !wait.Sleep(ctx, pause) {
			return nil
		}
		select {
		case <-s.updated:
		case <-time.After(idle):
		case <-ctx.Done():
			return nil
		}
	}
}
