package raft

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// The code below keeps the reserve on the database's disk. The log cannot tell which batches add data. So it only
// reports the state through Log.Failure, and the server refuses such requests.

var errReserve = fmt.Errorf("%w: %w", drivers.ErrNoSpace, mounts.ErrReserve)

// reserveSlack is the room beyond the reserve at which a store takes new data again. It keeps the state from changing with each write.
const reserveSlack = 1 << 20

// watchRoom measures the disk while the log grows or is in its reserve, until ctx ends.
func (l *Log) watchRoom(ctx context.Context, n *node) {
	for {
		moved := l.tail.moved.Next()
		pause := l.measureRoom(ctx)
		if l.inReserve.Load() {
			n.changed.All() // a leader hands over
			l.requestSave() // a save shrinks the file, and lets the Raft log be cut
			pause = flushRetryDelay
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
		if !l.inReserve.Load() {
			select {
			case <-moved:
			case <-ctx.Done():
				return
			}
		}
	}
}

// measureRoom updates Log.inReserve, and returns the time until the next measurement.
func (l *Log) measureRoom(ctx context.Context) time.Duration {
	path := l.current.Load().Path()
	space := mounts.SpaceOf(filepath.Dir(path))
	reached := false
	if !space.Ample() {
		_, data, err := l.Size(ctx)
		if err != nil {
			return flushRetryDelay
		}
		if space = mounts.SpaceFor(path, data); l.inReserve.Load() {
			space.Free -= reserveSlack
		}
		reached = space.InReserve(data)
	}
	switch was := l.inReserve.Swap(reached); {
	case reached && !was:
		l.logger.Error("the disk is full: new data is refused, but deletions and compactions work", "path", path, "remedy", "keelson reclaim")
	case was && !reached:
		l.logger.Info("the disk has space for new data again", "path", path)
	}
	return space.Pause()
}

// crowded reports whether a Raft log of this size must give way to free disk. It needs one file in any case.
func (n *node) crowded(size int64) bool {
	file := n.wal.SegmentBytes()
	return size >= 2*file && mounts.SpaceOf(n.log.opts.Dir).Crowds(size-file)
}
