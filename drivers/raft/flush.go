package raft

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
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

// requestCut asks the Raft loop to remove old entries from the Raft log, if that log is long enough.
func (l *Log) requestCut(n *node) {
	_, mark := l.saved()
	entry, _ := decodeMark(mark)
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index <= snap.GetMetadata().GetIndex() {
		return
	}
	size, err := n.wal.Size()
	enough := size >= int64(l.opts.Machine.Size(raftLogBytes)) || entry.index-snap.GetMetadata().GetIndex() >= l.opts.SnapshotCount
	if n.single() {
		enough = size >= 2*n.wal.SegmentBytes()
	}
	if err == nil && !enough && !n.crowded(size) {
		return
	}
	n.post(n.cut)
}

// cut advances the marker (Raft's snapshot) and removes the Raft entries before the marker. It keeps some of those entries for slow
// members; see lastRemovable.
func (n *node) cut() {
	// A program that copies the data directory may have read an older database. That copy needs the entries that a cut would remove.
	if size, err := n.wal.Size(); err == nil && size < 2*raftLogBytes && n.log.held() {
		return
	}
	index, err := n.moveMarker()
	if err == nil && index > 0 {
		// The message is the same as etcd's, because operators search for it.
		n.logger.Info("saved snapshot to disk", "snapshot-index", index)
		keep := n.lastRemovable(index, n.log.opts.CatchUpEntries)
		if err = n.wal.Compact(keep); err == nil {
			n.logger.Debug("compacted Raft logs", "compact-index", keep)
		}
	}
	if err != nil && !errors.Is(err, raft.ErrCompacted) {
		n.logger.Error("old entries of the Raft log could not be removed", "error", err)
	}
}

// moveMarker advances the marker to the end of the saved database, and returns the new index. It returns 0 if the marker cannot move.
//
// A marker records the configuration and the log's end as they were at its index. So the marker can move only to an
// index at which both are known:
//   - The configuration is unknown for an index below n.confIndex.
//   - The log's end is unknown while the database is ahead of the applied index. That can happen after a start or node.install.
func (n *node) moveMarker() (uint64, error) {
	end, mark := n.log.saved()
	entry, hash := decodeMark(mark)
	if entry.index > n.applied.Load() {
		return 0, nil
	}
	if last, lastHash := n.log.tail.ends(); end == last {
		// Every applied batch is saved, so the marker can move up to the last applied Raft entry.
		term, err := n.wal.Term(n.applied.Load())
		if err != nil {
			return 0, err
		}
		entry = entryID{n.applied.Load(), term}
		hash = lastHash
	}
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index < n.confIndex || entry.index <= snap.GetMetadata().GetIndex() {
		return 0, err
	}
	start := time.Now()
	if err := n.wal.SetSnapshot(marker(entry, n.conf.Load(), end, hash)); err != nil {
		return entry.index, err
	}
	n.log.opts.MarkerMoved(time.Since(start))
	return entry.index, nil
}

// lastRemovable returns the last Raft index that may be removed. It retains keep entries before the marker, so that slow members can
// catch up. Fewer entries are retained when the Raft log is large, or crowds its disk.
func (n *node) lastRemovable(markerIndex, keep uint64) uint64 {
	size, err := n.wal.Size()
	switch {
	case n.single():
		return markerIndex
	case err != nil, size > tooLarge*raftLogBytes, n.crowded(size):
		keep = 0
	case size > raftLogBytes:
		keep /= 8
	}
	index := markerIndex - min(markerIndex, keep)
	roomForSlowMembers := size <= tooLarge*raftLogBytes && (size < slowMemberBytes || !n.log.inReserve.Load())
	if n.state == raft.StateLeader && roomForSlowMembers {
		n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			switch {
			case !n.active(id) && !n.log.copies.fetches(id):
				// The member is down, so retain no entries for it. A member that is fetching a copy counts as up,
				// even if Raft has not heard from it.
			case pr.State == tracker.StateSnapshot && !n.log.copies.begun(id):
				// The member needs a copy, but has not asked this leader for one. It may be fetching from the previous leader, and
				// that copy may end before this leader's marker. So retain all entries.
				index = 0
			case pr.State == tracker.StateSnapshot:
				// Retain the entries that follow the member's database copy. Without them the member would have to fetch another copy.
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

// If the Raft log exceeds tooLarge*raftLogBytes bytes, no entries are retained for slow members.
const tooLarge = 8

// slowMemberBytes takes the place of that limit on a full disk. A member that lags a little must not need a copy, which takes more room.
const slowMemberBytes = 4 * segmentBytes

// marker returns a Raft snapshot that has no rows: only the configuration, and the end and hash of the log.
func marker(entry entryID, conf *raftpb.ConfState, end drivers.End, hash uint64) *raftpb.Snapshot {
	return &raftpb.Snapshot{
		Data: encodeMarkerData(end, hash),
		Metadata: &raftpb.SnapshotMetadata{
			Index: &entry.index, Term: &entry.term, ConfState: proto.CloneOf(conf),
		},
	}
}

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
