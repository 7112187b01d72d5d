package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// diskState tracks write failures of the Raft log or of the database. The two are written by different goroutines, and may be on different
// file systems.
type diskState struct {
	has      string
	failure  atomic.Pointer[error] // nil if the last write succeeded
	reminder logging.Reminder
}

// setDiskError records the result of a write to d. When a failure begins or ends, setDiskError closes the channel that Log.Leader
// returns. This wakes the server, which can then transfer the leadership away from a member with a failing disk.
func (l *Log) setDiskError(d *diskState, err error) {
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

func (l *Log) unwritable() error {
	for _, d := range []*diskState{&l.raftLog, &l.database} {
		if p := d.failure.Load(); p != nil {
			return *p
		}
	}
	return nil
}

// The code below keeps the reserve on the database's disk. The log cannot tell which batches add data. So it only
// reports the state through Log.Failure, and the server refuses such requests.

var errReserve = fmt.Errorf("%w: %w", drivers.ErrNoSpace, disk.ErrReserve)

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
	space := disk.SpaceOf(filepath.Dir(path))
	reached := false
	if !space.Ample() {
		_, data, err := l.Size(ctx)
		if err != nil {
			return flushRetryDelay
		}
		if space = disk.SpaceFor(path, data); l.inReserve.Load() {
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
	return size >= 2*file && disk.SpaceOf(n.log.opts.Dir).Crowds(size-file)
}

// watchdog tells other goroutines whether the Raft loop is stalled. While the loop waits for its disk it reads no messages, so it may miss
// a change of leader. The watchdog does not affect Raft. It affects only the status that this member reports, and how long calls wait.
type watchdog struct {
	// count increases whenever the loop makes progress.
	count atomic.Uint64
	// limit is the number of ticks without progress after which the loop is stalled.
	limit int

	mu      sync.Mutex // serializes changes of the next two fields
	stalled atomic.Bool
	closed  atomic.Pointer[chan struct{}] // the channel that Halted returns; closed during a stall

	reminder logging.Reminder
}

// minStall is the shortest delay that counts as a stall. Even a healthy disk sometimes takes a second.
const minStall = time.Second

// stallTicks returns the number of ticks without progress that count as a stall: two election timeouts, but at least minStall. If a
// leader hangs for that long, all its followers have started an election. After a shorter hang, it can often continue without harm.
func (o Options) stallTicks() int {
	return max(2*o.electionTicks(), int(minStall/o.HeartbeatInterval))
}

func (n *node) progressed() {
	n.watchdog.count.Add(1)
	if n.watchdog.stalled.Load() {
		n.resume()
	}
}

// runWatchdog detects stalls until the loop ends. It counts ticks instead of time, so that a slow or suspended process does not count
// as stalled.
func (n *node) runWatchdog() {
	tick := time.NewTicker(n.log.opts.HeartbeatInterval)
	defer tick.Stop()
	var p stallDetector
	for {
		confChanged := n.confChanged.Next()
		if !n.replaceable() {
			tick.Stop()
			select {
			case <-confChanged:
				tick.Reset(n.log.opts.HeartbeatInterval)
				p = stallDetector{}
			case <-n.done:
				return
			}
			continue
		}
		select {
		case <-tick.C:
			n.log.opts.Machine.Yield()
			p.tick(n)
		case <-n.done:
			return
		}
	}
}

// stallDetector has the last observed progress count, and the number of ticks since that count changed.
type stallDetector struct {
	seen   uint64
	missed int
}

func (p *stallDetector) tick(n *node) {
	if now := n.watchdog.count.Load(); now != p.seen {
		p.seen, p.missed = now, 0
		return
	}
	if p.missed++; p.missed >= n.watchdog.limit && n.replaceable() {
		n.markStalled(p.seen)
	}
}

// replaceable reports whether the other members can elect a leader without this member. If they cannot, the watchdog reports no
// stall: no other member could serve this member's requests, so failing them early would not help.
func (n *node) replaceable() bool {
	conf := n.conf.Load()
	return len(conf.GetVoters()) > 2 || n.log.opts.Witnessed && !onlyVoter(conf, n.id)
}

// markStalled marks the Raft loop as stalled. The argument is the last observed watchdog.count. If the count has changed since then,
// the loop is running again, so markStalled ends the stall at once.
func (n *node) markStalled(seen uint64) {
	if n.watchdog.reminder.Due("") {
		n.logger.Error("this member's Raft loop is blocked, perhaps by a disk that hangs or is full; until it runs again, the member has no leader")
	}
	if n.watchdog.stalled.Load() {
		return
	}
	n.watchdog.mu.Lock()
	n.watchdog.stalled.Store(true)
	close(*n.watchdog.closed.Load())
	n.watchdog.mu.Unlock()
	n.changed.All()
	if n.watchdog.count.Load() != seen {
		n.resume()
	}
}

// resume ends a stall.
func (n *node) resume() {
	n.watchdog.mu.Lock()
	was := n.watchdog.stalled.Load()
	if was {
		n.watchdog.stalled.Store(false)
		n.watchdog.closed.Store(new(make(chan struct{})))
	}
	n.watchdog.mu.Unlock()
	if was {
		n.watchdog.reminder.Over()
		n.logger.Info("this member's Raft loop runs again")
		n.changed.All()
	}
}

// Halted implements drivers.Replica. "Halted" means stalled, not stopped: the channel is closed when the Raft loop has been blocked
// for too long, for example by a hanging disk. Once the loop runs again, Halted returns a new, open channel. With fewer than three
// voters and no witness, no stall is reported. The channel is nil before Start.
func (l *Log) Halted() <-chan struct{} {
	if n := l.node.Load(); n != nil {
		return *n.watchdog.closed.Load()
	}
	return nil
}

// Another program may copy the data directory of a running server. Such a copy is valid if it looks like the files after a crash. To
// keep the copy valid, the server does not save the database during the copy, and only appends to the Raft log. See DESIGN.md, "A copy
// of a running directory".

// watchForCopies starts to detect programs that copy the data directory. The database and the Raft log must be open.
func (l *Log) watchForCopies() {
	err := l.withDBLocked(func(f *sqlite.Log) error {
		name := filepath.Base(f.Path())
		return l.copyWatcher.Add(filepath.Dir(f.Path()), func(n string) bool { return n == name })
	})
	if err = errors.Join(err, l.copyWatcher.Add(l.opts.Dir, wal.IsSegment)); err != nil {
		l.logger.Warn("the server cannot notice a copy of its data directory: stop it before you copy, or raise fs.inotify.max_user_instances and max_user_watches", "error", err)
	}
}

// held reports whether another program is reading the data directory. The hold gives way to a full disk.
func (l *Log) held() bool {
	now := l.copyWatcher.Active() && !l.inReserve.Load()
	if was := l.holding.Swap(now); now && !was {
		l.logger.Info("another process is reading the data directory; changes of the database wait in memory until it is done")
	}
	return now
}

// VerifyPaths returns an error if the paths of a started log no longer lead to its files, or if Open could not use them.
// It writes nothing, and reads nothing of the Raft log. For the database see sqlite.Log.Verify.
func (l *Log) VerifyPaths(ctx context.Context) error { return l.verify(ctx, wal.Names) }

// VerifyEnds is like VerifyPaths, but also reads both ends of each changed file of the Raft log.
func (l *Log) VerifyEnds(ctx context.Context) error { return l.verify(ctx, wal.Ends) }

// VerifyAll is like VerifyEnds, but reads all of those files.
func (l *Log) VerifyAll(ctx context.Context) error { return l.verify(ctx, wal.Frames) }

func (l *Log) verify(ctx context.Context, depth wal.Depth) error {
	n := l.node.Load()
	if n == nil {
		return drivers.ErrClosed
	}
	errs := []error{l.verifyDatabase(ctx), n.wal.Verify(ctx, depth)}
	if altered, ok := errors.AsType[*datadir.AlteredError](errors.Join(errs...)); ok {
		return altered
	}
	return cmp.Or(errs...)
}

func (l *Log) verifyDatabase(ctx context.Context) error {
	if !l.dbMu.TryRLock() {
		return nil // a copy is taking its place, and is opened by its path
	}
	defer l.dbMu.RUnlock()
	if l.db == nil {
		return drivers.ErrClosed
	}
	return l.db.Verify(ctx, l.opts.Database.Path)
}
