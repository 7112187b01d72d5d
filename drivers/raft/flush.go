package raft

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers/sqlite"
)

// Batches go to the database in the background, many in one transaction, and the database to its disk more seldom still. What waits costs memory, and a longer
// replay after a crash.
const (
	// flushDelay is how long a batch waits for others that go to the database with it, unless flushBytes have come together. After that time the database is saved.
	flushDelay = 30 * time.Second
	flushBytes = 1 << 20
	// burstDelay replaces flushDelay while flushBytes come together within that time. So a burst's memory is freed soon after its end.
	burstDelay = time.Second
	// maxPending is how many bytes may wait for a file that cannot be written. Then the state machine stands still.
	maxPending = 64 << 20
	// flushAgain is the pause after a failure.
	flushAgain = 500 * time.Millisecond
	// raftLogBytes is the size of the Raft log on disk at which it is cut, though it has fewer entries than SnapshotCount.
	raftLogBytes = 128 << 20
	// segmentBytes is the size of the Raft log's files. A member that is alone keeps no more of them than it needs itself.
	segmentBytes = 8 << 20
)

// flusher writes the tail to the file until ctx ends, and then what is left.
func (l *Log) flusher(ctx context.Context, n *node) error {
	for burst := false; ; {
		failing := l.database.failure.Load() != nil // then there is something to save, whatever waits
		why := urgent
		if !failing {
			var delay <-chan time.Time
			if burst {
				delay = time.After(burstDelay)
			}
			began := time.Now()
			why = l.gather(ctx, delay)
			burst = why == full && time.Since(began) < burstDelay
		}
		err := l.flush(context.WithoutCancel(ctx))
		if err == nil {
			err = l.briefly(func(f *sqlite.Log) error { return why.save(context.WithoutCancel(ctx), f) })
		}
		l.noted(&l.database, err)
		switch {
		case err == nil:
			l.requestCut(n)
		case ctx.Err() != nil:
			return nil
		default:
			select {
			case <-time.After(flushAgain):
			case <-ctx.Done():
			}
		}
		if ctx.Err() != nil && l.tail.pending() == 0 {
			return nil
		}
	}
}

// occasion is why the tail goes to the database.
type occasion int

const (
	full   occasion = iota // flushBytes have come together
	late                   // the delay has passed
	urgent                 // somebody needs the database on disk
)

// save saves the database if the occasion asks for it. Otherwise the database saves by itself, when it has enough.
func (o occasion) save(ctx context.Context, f *sqlite.Log) error {
	switch {
	case o == urgent, f.SaveFailed():
		return f.Save(ctx)
	case o == late:
		return f.SaveUnlessHeld(ctx)
	}
	return nil
}

// gather waits for an occasion. If delay is nil, flushDelay begins with the first batch.
func (l *Log) gather(ctx context.Context, delay <-chan time.Time) occasion {
	for {
		filled := l.tail.filled.Next()
		switch pending := l.tail.pending(); {
		case pending >= flushBytes:
			return full
		case pending > 0 && delay == nil:
			delay = time.After(flushDelay)
		}
		select {
		case <-filled:
		case <-delay:
			return late
		case <-l.hurry:
			return urgent
		case <-ctx.Done():
			return urgent
		}
	}
}

// flush brings everything that waits to the file.
func (l *Log) flush(ctx context.Context) error {
	l.flushing.Lock()
	defer l.flushing.Unlock()
	for {
		batches, waiting := l.tail.unflushed(2 * flushBytes)
		if waiting == 0 {
			return nil
		}
		err := l.briefly(func(f *sqlite.Log) error { return f.AppendAll(ctx, batches[0].after, marked(batches)) })
		if err != nil {
			return fmt.Errorf("write the database: %w", err)
		}
		l.tail.flushedTo(len(batches))
	}
}

// saveAll brings everything that is agreed on to the database, and to its disk.
func (l *Log) saveAll(ctx context.Context) error { return errors.Join(l.flush(ctx), l.save(ctx)) }

// save brings to its disk what the database has.
func (l *Log) save(ctx context.Context) error {
	return l.briefly(func(f *sqlite.Log) error { return f.Save(ctx) })
}

// awaitRoom waits while too much waits for the file.
func (l *Log) awaitRoom(ctx context.Context) error {
	for {
		room := l.tail.room.Next()
		if l.tail.pending() < maxPending {
			return nil
		}
		select {
		case <-room:
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", errImpatient, ctx.Err())
		}
	}
}

// hasten asks for what waits to be written at once.
func (l *Log) hasten() {
	select {
	case l.hurry <- struct{}{}:
	default:
	}
}
