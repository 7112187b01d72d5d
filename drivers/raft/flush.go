package raft

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// Flushing and saving less often reduces disk I/O, but uses more memory and makes the replay after a crash longer.
const (
	// The tail is flushed to the database when its unflushed batches reach flushBytes, or when a batch has waited for flushDelay. In
	// the second case the database is also saved.
	flushDelay = 5 * time.Minute
	flushBytes = 1 << 20
	// With Options.SaveRarely, rareDelay replaces flushDelay, and the database is saved when rareBytes of its pages have changed.
	rareDelay = 3 * time.Hour
	rareBytes = 8 << 20
	// segmentDelay replaces flushDelay while the saved database has no batch from the newest file of the Raft log. The delay is short
	// because that state is risky: if the newest file were lost, the next start would not notice the loss.
	segmentDelay = 30 * time.Second
	// burstDelay replaces flushDelay during a burst of writes, so that memory is freed soon after the burst. Writes count as a burst
	// if their size reaches flushBytes in less than burstDelay.
	burstDelay = time.Second
	// maxPending limits the unflushed bytes. At the limit the loop stops applying entries.
	maxPending = 64 << 20
	// flushRetryDelay is the pause after a failure.
	flushRetryDelay = 500 * time.Millisecond
	// raftLogBytes is the Raft log size that triggers a cut, even below SnapshotCount entries. A single server uses two files.
	raftLogBytes = 128 << 20
	// segmentBytes is the size of one file of the Raft log.
	segmentBytes = 8 << 20
)

func (o *Options) flushDelay() time.Duration {
	if o.SaveRarely {
		return rareDelay
	}
	return flushDelay
}

// flusher moves the tail into the database until ctx ends. It flushes once more before it returns.
func (l *Log) flusher(ctx context.Context, n *node) {
	for burst := false; ; {
		failing := l.database.failure.Load() != nil // retry even if no batch is pending
		why := urgent
		if !failing {
			var delay <-chan time.Time
			if burst {
				delay = time.After(burstDelay)
			}
			began := time.Now()
			why = l.awaitFlush(ctx, n, delay)
			burst = why == full && time.Since(began) < burstDelay
		}
		err := l.flush(context.WithoutCancel(ctx))
		if err == nil {
			err = l.withDBLocked(func(f *sqlite.Log) error { return why.save(context.WithoutCancel(ctx), f) })
		}
		l.setDiskError(&l.database, err)
		if errors.Is(err, drivers.ErrNoSpace) {
			l.requestCut(n)
			n.wal.DropSpare()
		}
		switch {
		case err == nil:
			l.requestCut(n)
		case ctx.Err() != nil:
			return
		default:
			wait.Sleep(ctx, flushRetryDelay)
		}
		if ctx.Err() != nil && l.tail.pending() == 0 {
			return
		}
	}
}

type flushReason int

const (
	full   flushReason = iota // the unflushed batches have reached flushBytes
	late                      // flushDelay, segmentDelay or burstDelay has passed
	urgent                    // the database must be saved now
)

// save saves the database if the reason for the flush requires it. Otherwise the database decides when to save.
func (o flushReason) save(ctx context.Context, f *sqlite.Log) error {
	switch {
	case o == urgent, f.SaveFailed():
		return f.Save(ctx)
	case o == late:
		return f.SaveUnlessHeld(ctx)
	}
	return nil
}

// awaitFlush waits until the tail must be flushed, and returns the reason. The channel "delay" limits the wait. If that channel is nil,
// the limit is flushDelay or segmentDelay, and the timer starts as soon as the tail has an unflushed batch.
func (l *Log) awaitFlush(ctx context.Context, n *node, delay <-chan time.Time) flushReason {
	var check <-chan time.Time
	for {
		filled := l.tail.filled.Next()
		switch pending := l.tail.pending(); {
		case pending >= l.opts.Machine.Size(flushBytes):
			return full
		case pending > 0 && delay == nil:
			delay, check = time.After(l.opts.flushDelay()), time.Tick(segmentDelay)
		}
		select {
		case <-filled:
		case <-delay:
			return late
		case <-check:
			_, mark := l.saved()
			if entry, _ := decodeMark(mark); !n.wal.InNewestSegment(entry.index) {
				return late
			}
		case <-l.saveRequests:
			return urgent
		case <-ctx.Done():
			return urgent
		}
	}
}

// flush moves all pending batches into the database.
func (l *Log) flush(ctx context.Context) error {
	l.flushing.Lock()
	defer l.flushing.Unlock()
	for {
		batches, pendingBytes := l.tail.unflushed(2 * l.opts.Machine.Size(flushBytes))
		if pendingBytes == 0 {
			return nil
		}
		err := l.withDBLocked(func(f *sqlite.Log) error { return f.AppendAll(ctx, batches[0].after, withMarks(batches)) })
		if errors.Is(err, drivers.ErrConflict) { // only this log writes the file, so damage has hidden its last rows
			err = l.withRemedy(fmt.Errorf("%w: it does not end at position %d, as it seemed to (%v)", drivers.ErrCorrupt, batches[0].after.Position, err))
		}
		if err != nil {
			return fmt.Errorf("write the database: %w", err)
		}
		l.tail.flushedTo(len(batches))
	}
}

// saveAll flushes the tail and saves the database. It saves even if the flush fails.
func (l *Log) saveAll(ctx context.Context) error {
	return errors.Join(l.flush(ctx), l.withDBLocked(func(f *sqlite.Log) error { return f.Save(ctx) }))
}

func (l *Log) awaitRoom(ctx context.Context) error {
	for {
		room := l.tail.room.Next()
		if l.tail.pending() < maxPending {
			return nil
		}
		select {
		case <-room:
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", errStoppedUnwritable, ctx.Err())
		}
	}
}

// requestSave asks the flusher to flush and save at once.
func (l *Log) requestSave() {
	wait.Nudge(l.saveRequests)
}
