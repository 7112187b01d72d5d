package raft

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/reminder"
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
	// walBytes is the size of the Raft log on disk at which it is cut, though it has fewer entries than SnapshotCount.
	walBytes = 128 << 20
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
			l.cutWAL(n)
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

// disk is where one of the two logs is kept. They may be of different file systems, and each is found out about by another goroutine.
type disk struct {
	has      string
	failure  atomic.Pointer[error] // what keeps this server from writing to it
	reminder reminder.Reminder
}

// noted remembers what keeps this server from writing to a disk, or that nothing does. Who follows Leader hears of it: a leader that
// cannot write refuses to append, and another member should lead.
func (l *Log) noted(d *disk, err error) {
	old := d.failure.Load()
	switch {
	case err != nil:
		first := d.failure.Swap(&err) == nil
		if d.reminder.Due(err.Error()) {
			l.logger.Error("a disk cannot be written to, trying again", "has", d.has, "error", err)
		}
		if n := l.node.Load(); first && n != nil {
			n.changed.All()
		}
	case old != nil && d.failure.CompareAndSwap(old, nil):
		d.reminder.Over()
		l.logger.Info("the disk can be written to again", "has", d.has)
		if n := l.node.Load(); n != nil {
			n.changed.All()
		}
	}
}

// unwritable says why a disk cannot be written, if one cannot.
func (l *Log) unwritable() error {
	for _, d := range []*disk{&l.raftLog, &l.database} {
		if p := d.failure.Load(); p != nil {
			return *p
		}
	}
	return nil
}

// cutWAL asks for a new marker, and for the Raft log before it to go, once it is long enough.
func (l *Log) cutWAL(n *node) {
	_, mark := l.saved()
	entry, _ := decodeMark(mark)
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index <= snap.GetMetadata().GetIndex() {
		return
	}
	size, err := n.wal.Size()
	enough := size >= walBytes || entry.index-snap.GetMetadata().GetIndex() >= l.opts.SnapshotCount
	if n.alone() {
		enough = size >= 2*segmentBytes
	}
	if err == nil && !enough {
		return
	}
	n.post(n.cut)
}

// cut sets the marker anew, and has the Raft log before it go, but for what is kept for others.
func (n *node) cut() {
	if size, err := n.wal.Size(); err == nil && size < 2*walBytes && n.log.held() {
		return
	}
	index, err := n.mark()
	if err == nil && index > 0 {
		// etcd's words, which people look for.
		n.logger.Info("saved snapshot to disk", "snapshot-index", index)
		keep := n.keepFrom(index)
		if err = n.wal.Compact(keep); err == nil {
			n.logger.Debug("compacted Raft logs", "compact-index", keep)
		}
	}
	if err != nil && !errors.Is(err, raft.ErrCompacted) {
		n.logger.Error("old entries of the Raft log could not be removed", "error", err)
	}
}

// mark sets the marker to what the file has, if the configuration as of then is known: it is the one of now, or none has come since. It gives
// the marker's index, 0 if there is no new one. A file that is ahead, after a start or as a copy, says nothing of where the log stood at an entry that is passed over.
func (n *node) mark() (uint64, error) {
	end, mark := n.log.saved()
	entry, hash := decodeMark(mark)
	if entry.index > n.applied.Load() {
		return 0, nil
	}
	if last, _ := n.log.tail.ends(); end == last {
		// The disk has all that was applied.
		term, err := n.wal.Term(n.applied.Load())
		if err != nil {
			return 0, err
		}
		entry = entryID{n.applied.Load(), term}
		end, hash = n.log.tail.ends()
	}
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index < n.confIndex || entry.index <= snap.GetMetadata().GetIndex() {
		return 0, err
	}
	start := time.Now()
	if err := n.wal.SetSnapshot(marker(entry, n.conf.Load(), end, hash)); err != nil {
		return entry.index, err
	}
	n.log.opts.Marked(time.Since(start))
	return entry.index, nil
}

// keepFrom gives the index up to which the Raft log may go: some is kept for members that are behind, less of it if it is large.
func (n *node) keepFrom(marked uint64) uint64 {
	keep := n.log.opts.CatchUpEntries
	size, err := n.wal.Size()
	switch {
	case n.alone():
		return marked
	case err != nil, size > tooLarge*walBytes:
		keep = 0
	case size > walBytes:
		keep /= 8
	}
	index := marked - min(marked, keep)
	if n.state == raft.StateLeader && size <= tooLarge*walBytes {
		n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			switch {
			case !n.active(id) && !n.log.copies.fetches(id):
				// It is gone. A member that has just come back counts as active from the next tick on, but may fetch a copy before.
			case pr.State == tracker.StateSnapshot && !n.log.copies.begun(id):
				// It may be fetching one of whoever led before, and need the log from an earlier marker on.
				index = 0
			case pr.State == tracker.StateSnapshot:
				// From there on it needs the log when it has the copy that it fetches. Without it, it would have to fetch another one.
				index = min(index, pr.PendingSnapshot)
			default:
				index = min(index, pr.Match)
			}
		})
	}
	if first, err := n.wal.FirstIndex(); err == nil {
		index = max(index, first-1)
	}
	return index
}

// tooLarge is how many times walBytes the Raft log may take before members that are behind have to fetch a copy of the database.
const tooLarge = 8

// marker is what Raft takes for a snapshot: it says where the state machine stood, and who were the members, and has no data.
func marker(entry entryID, conf *raftpb.ConfState, end drivers.End, hash uint64) *raftpb.Snapshot {
	return &raftpb.Snapshot{
		Data: encodeStand(end, hash),
		Metadata: &raftpb.SnapshotMetadata{
			Index: &entry.index, Term: &entry.term, ConfState: proto.Clone(conf).(*raftpb.ConfState),
		},
	}
}
