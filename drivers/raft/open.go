package raft

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Identity says which member of which cluster a Raft log belongs to.
type Identity = wal.Identity

// HasRaftLog reports whether dir contains a Raft log.
func HasRaftLog(dir string) (bool, error) { return datadir.HasRaftLog(dir) }

// create creates a Raft log. The directory must be missing or empty.
func create(o Options, id Identity, snap *raftpb.Snapshot) error {
	_ = os.Remove(o.Dir) // remove an empty directory; wal.Create reports a directory that is not empty
	if err := disk.SyncPath(filepath.Dir(o.Dir)); err != nil {
		return fmt.Errorf("sync the path of the Raft log: %w", err)
	}
	return wal.Create(o.wal(), id, snap)
}

// firstEntry is the index and term of the marker that a new cluster's Raft log begins with.
var firstEntry = entryID{index: 1, term: 1}

// Bootstrap creates the Raft log of a founding member. All founding members must use the same list of voters and have identical databases.
// The end argument identifies the last batch in the member's database: it is zero for a new database, and nonzero after a restore.
// Bootstrap derives id.Origin from end.
func Bootstrap(o Options, id Identity, voters []uint64, end drivers.End) error {
	id.Origin = origin(end)
	return create(o.withDefaults(), id, marker(firstEntry, &raftpb.ConfState{Voters: voters}, end, 0))
}

// origin returns a number that identifies the log with which a cluster starts, or 0 for an empty log. The number is taken from the ID
// of the last batch. After a restore, that ID is a hash of all data before the batch.
func origin(end drivers.End) uint64 {
	if end == (drivers.End{}) {
		return 0
	}
	return max(binary.BigEndian.Uint64(end.Batch[:]), 1)
}

// Join creates an empty Raft log for a newly added member. id.Origin must match the cluster's, or the other members reject the new one.
func Join(o Options, id Identity) error {
	return create(o.withDefaults(), id, new(raftpb.Snapshot))
}

// Open opens the database, and the Raft log if there is one. Open replays the committed entries. On a single server these include
// every acknowledged write. Call Start before the first append. The caller must close the log.
//
// With Database.ReadOnly nothing on the disk changes, and Start is not possible.
//
// Open returns the errors of sqlite.Open, and also ErrCorrupt if the Raft log is damaged or there is a gap between it and the database.
func Open(ctx context.Context, o Options) (*Log, error) {
	l := &Log{opts: o.withDefaults(), nonce: rand.Uint64(), saveRequests: make(chan struct{}, 1), copying: semaphore.NewWeighted(allCopies)}
	l.logger = l.opts.Logger
	l.raftLog.has, l.database.has = "the Raft log", "the database"
	l.ctx, l.stop = context.WithCancel(context.WithoutCancel(ctx))
	l.diskWaitCtx, l.cancelDiskWait = context.WithCancel(l.ctx)
	l.copies.init()
	if err := l.opts.syncBeforeFirstDatabase(); err != nil {
		return nil, err
	}
	file, err := sqlite.Open(ctx, l.opts.Database)
	if err != nil {
		return nil, err
	}
	l.use(file)
	if !o.Database.ReadOnly {
		l.removeCopy() // an interrupted fetch may have left a copy behind
	}
	end, mark := l.db.LastMark()
	_, hash := decodeMark(mark)
	l.tail = newTail(end, hash)
	l.tail.machine = l.opts.Machine
	l.markSaved.Store(mark != sqlite.Mark{})
	there, err := HasRaftLog(l.opts.Dir)
	if err == nil && there {
		err = l.openRaftLog(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// syncBeforeFirstDatabase makes a new Raft log durable, in case its creator was killed too early. Otherwise a power cut could leave
// only the database, which has no sign of its cluster yet.
func (o Options) syncBeforeFirstDatabase() error {
	if _, err := os.Stat(o.Database.Path); o.Database.ReadOnly || !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if there, err := HasRaftLog(o.Dir); err != nil || !there {
		return err
	}
	if err := disk.SyncStrictly(filepath.Dir(o.Dir)); err != nil {
		return fmt.Errorf("sync the parent directory of the Raft log: %w", err)
	}
	return nil
}

// use makes file the database. The caller holds dbMu, or has not shared the log yet.
func (l *Log) use(file *sqlite.Log) {
	dbCtx, cancel := context.WithCancel(l.ctx)
	file.OnSave(l.opts.Saved)
	file.HoldWhile(l.held)
	if !l.opts.Database.ReadOnly { // a check must report the damage that stays in the file
		file.HealFrom(func(ctx context.Context, positions []int64) []sqlite.Row { return l.heal(ctx, dbCtx, positions) })
	}
	l.db, l.dbCtx, l.cancelDBCtx = file, dbCtx, cancel
	l.current.Store(file)
}

// Advice for files that are from different moments. The option keepNewer works only if the Raft log reaches back to the database.
const (
	goBackToCopy = "Was a copy put back over newer files? To go back to the copy, move the data directory and the --wal-dir away, and copy again."
	keepNewer    = "To keep the newer writes instead, start keelson once with this --data-dir and --force-new-cluster."
	joinAgain    = "If other members have the data, use theirs instead: remove this member from the cluster, empty its data directory and add it again"
)

func (l *Log) directIO() bool { return l.Alone() && !l.opts.NoDirectIO }

func (l *Log) openRaftLog(ctx context.Context) (err error) {
	o := l.opts.wal()
	o.Held = l.held
	// Use direct I/O only on a single server. In a cluster the leader reads old entries for slow members. Those entries should be in
	// the page cache, so that the leader does not wait for the disk.
	o.Direct = l.directIO
	o.Progress, o.AcceptMixed = uint64(l.db.Bounds().End.Position), l.opts.AcceptMixed
	o.Fits = l.checkMarker
	if l.wal, err = wal.Read(o); err != nil {
		return l.withRemedy(err)
	}
	l.identity.Store(new(l.wal.Identity()))
	if l.known, err = l.recoverState(ctx); err != nil {
		return err
	}
	l.replayed.Store(&replayedLog{l.wal, l.known.last.index})
	l.reservedFile.Store(l.Alone() && hasReservedFile(l.opts.Dir)) // an older version may have left the file, and added members
	l.noteDoubt()
	switch {
	case l.known.diverged == nil:
		return l.wal.Repair()
	case l.opts.Database.ReadOnly && !l.opts.AcceptMixed:
		return l.known.diverged
	}
	return nil // Start will refuse, so leave the Raft log as it is
}

// Adopt creates a Raft log for the open database, with this server as the only member. Call Adopt before Start. If dir is not "", it
// overrides Options.Dir.
func (l *Log) Adopt(ctx context.Context, id Identity, dir string) error {
	l.opts.Dir = cmp.Or(dir, l.opts.Dir)
	end, mark := l.flushedEnd()
	conf := &raftpb.ConfState{Voters: []uint64{id.Member}}
	snap := marker(firstEntry, conf, end, 0)
	if entry, hash := decodeMark(mark); entry.index > 0 {
		// The database was used with an earlier Raft log. Begin the new Raft log after the last Raft entry that the database has.
		// The earlier log may have had later terms without a write, and clients remember those.
		snap = marker(entryID{entry.index, entry.term + lineage.TermDistance}, conf, end, hash)
	}
	if err := create(l.opts, id, snap); err != nil {
		return fmt.Errorf("make the Raft log: %w", err)
	}
	return l.openRaftLog(ctx)
}

// Start starts Raft. The callback creates the network. If this member is the only voter, Start waits until the member leads or its
// disk fails. Start returns ErrRemoved if the Raft log records the member's removal.
func (l *Log) Start(net func(Identity) (Network, error)) error {
	if _, err := os.Stat(l.forcing()); !l.forced && !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(errForcing, err)
	}
	n, err := l.begin(net)
	if err != nil {
		return err
	}
	l.launch(n)
	for onlyVoter(l.known.conf, n.id) {
		_, _, leading, changed := l.Leader()
		if leading || l.appendFailure() != nil {
			break
		}
		select {
		case <-changed:
		case <-n.failed:
		case <-n.done:
			if l.appendFailure() == nil {
				return drivers.ErrClosed
			}
		case <-l.ctx.Done():
			return drivers.ErrClosed
		}
	}
	// Each start begins a file, and each file stays open. A log that is started often and written little would never be cut.
	if l.opts.Small && n.single() && n.wal.Segments() > 2 {
		n.post(n.cut)
	}
	return nil
}

// AwaitsFirstEntry reports whether this member is a founding member (see Bootstrap) that still waits for its first Raft entry. The
// result is always false if the member founded the cluster alone. The method may be called as soon as Start creates the network. Once
// the member has applied an entry, the result stays false across restarts. Until then a member that has joined may count as a founding
// one at its next start, because the leader may have sent it the first marker.
func (l *Log) AwaitsFirstEntry() bool { return l.awaitsFirst.Load() && l.Applied() <= 1 }

// awaitsFirstEntry reports whether the Raft log w is still as Bootstrap created it. A stored vote does not count as a change. The
// result is always false if this member is the only voter.
func awaitsFirstEntry(w *wal.WAL) (bool, error) {
	snap, err := w.Snapshot()
	if err != nil {
		return false, err
	}
	last, err := w.LastIndex()
	if err != nil {
		return false, err
	}
	m := snap.GetMetadata()
	asBootstrapped := last == 1 && m.GetIndex() == 1 && m.GetTerm() == 1
	return asBootstrapped && !onlyVoter(m.GetConfState(), w.Identity().Member), nil
}

// begin creates the node from the recovered state.
func (l *Log) begin(net func(Identity) (Network, error)) (*node, error) {
	w := l.wal
	if w == nil {
		return nil, fmt.Errorf("open the Raft log: %w", fs.ErrNotExist)
	}
	if l.known.removed {
		return nil, removedError(w.Identity())
	}
	if l.known.diverged != nil {
		return nil, l.known.diverged
	}
	awaitsFirst, err := awaitsFirstEntry(w)
	if err != nil {
		return nil, err
	}
	l.awaitsFirst.Store(awaitsFirst)
	network, err := net(w.Identity())
	if err != nil {
		return nil, err
	}
	n, err := newNode(l, w, network)
	if err == nil {
		err = n.enterTerm(l.opts.FirstTerm)
	}
	if err == nil && onlyVoter(l.known.conf, n.id) {
		// No other member can lead, so skip the election timeout.
		err = n.rn.Campaign()
	}
	return n, err
}

// launch starts the background goroutines.
func (l *Log) launch(n *node) {
	l.watchForCopies()
	// The flusher stops after the loop, so that it flushes every applied batch.
	flushing, stopFlushing := context.WithCancel(context.WithoutCancel(l.ctx))
	running, stop := context.WithCancel(l.ctx)
	n.stop = stop
	n.commitNote = openCommitNote(l.opts.Dir)
	n.detectLossAtStart()
	l.background.Go(func() {
		defer stopFlushing()
		defer stop()
		defer n.commitNote.close()
		defer contain.Catch(running)
		_ = n.run(running) // node.fail reports the error
	})
	l.background.Go(func() { defer contain.Catch(running); n.runWatchdog() })
	l.background.Go(func() { defer contain.Catch(flushing); l.flusher(flushing, n) })
	l.background.Go(func() { defer contain.Catch(running); l.watchRoom(running, n) })
	l.node.Store(n)
	l.started.All()
}

// Run does the database's background work until ctx ends. After Run returns, an append that waits for disk space fails with
// drivers.ErrUncertain, so that the server can stop.
func (l *Log) Run(ctx context.Context) error {
	defer l.cancelDiskWait()
	for {
		replaced := l.replaced.Next()
		l.dbMu.RLock()
		file, dbCtx := l.db, l.dbCtx
		l.dbMu.RUnlock()
		if file != nil { // nil after Close, or after a failed replacement
			runCtx, cancel := context.WithCancel(ctx)
			end := context.AfterFunc(dbCtx, cancel)
			err := file.Run(runCtx)
			end()
			cancel()
			if dbCtx.Err() == nil { // ignore the error of a replaced database
				return err
			}
		}
		select {
		case <-replaced:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.ctx.Done():
			return drivers.ErrClosed
		}
	}
}

// Close stops Raft, flushes the tail, and closes the Raft log and the database.
func (l *Log) Close() error {
	l.closeOnce.Do(func() {
		l.stop()
		l.background.Wait()
		l.closeErr = l.copyWatcher.Close()
		if l.wal != nil {
			l.closeErr = errors.Join(l.closeErr, l.closeRaftLog())
		}
		l.dbMu.Lock()
		defer l.dbMu.Unlock()
		if l.db != nil {
			l.closeErr = errors.Join(l.closeErr, l.db.Close())
			l.db = nil
		}
	})
	return l.closeErr
}

// savedAtStop returns the position up to which the database is saved, for the Raft log's stop note. It returns 0 if Raft never started,
// because the database may then be one that does not belong to this Raft log.
func (l *Log) savedAtStop() uint64 {
	l.dbMu.RLock()
	defer l.dbMu.RUnlock()
	if l.db == nil || l.node.Load() == nil {
		return 0
	}
	end, _ := l.db.Saved()
	return uint64(end.Position)
}

// Options configures a Log. Database and Dir are required.
type Options struct {
	// Database configures the SQLite database.
	Database sqlite.Options
	// Dir is the directory of the Raft log. Its parent must exist.
	Dir string
	// HeartbeatInterval is the time between a leader's heartbeats. ElectionTimeout is how long a follower waits for a heartbeat before
	// starting an election. Defaults, as in etcd: 100 ms and 1 s.
	HeartbeatInterval, ElectionTimeout time.Duration
	// PreVote makes a member ask the others whether it could win an election, before it starts one.
	PreVote bool
	// ForgetSilentLeader makes a learner report no leader after two election timeouts without a heartbeat, as a voter does.
	// By default a learner names its last leader for ever, as in etcd.
	ForgetSilentLeader bool
	// Witnessed turns on the rules of PAIR.md. The caller then drives them through Log.Pair.
	Witnessed bool
	// MayVote keeps a starting member out of elections while it returns false: the member gives no vote, and counts none. It has no
	// effect on the only voter, or once a leader has called. It must not block. Optional.
	MayVote func() bool
	// MayFollowStranger makes a starting member ignore a leader that is not in its configuration, while it returns false. It has no effect
	// on a member that is still joining, or that has followed a leader. It must not block. Optional.
	MayFollowStranger func() bool
	// Diverged is called when a member proves to have entries that this leader never had. It must not block. Optional.
	Diverged func(member uint64)
	// LostCommitted is called when Raft has found committed entries missing, and has noted that (R12). It must not wait for Raft. Optional.
	LostCommitted func()
	// FirstTerm is the lowest term in which this member runs. Bootstrap stores it in the new Raft log. Optional.
	FirstTerm uint64
	// NewCopyJudge is called before each copy that this member fetches. It must not block. Optional.
	NewCopyJudge func() CopyJudge
	// Old Raft entries are removed after every SnapshotCount new entries. CatchUpEntries old entries are kept for slow members; a member
	// that lags by more fetches a database copy. If the Raft log is large, entries are removed sooner and fewer are kept.
	// Defaults, as in etcd: 10,000 and 5,000. A single server ignores both options.
	SnapshotCount, CatchUpEntries uint64
	// Timeout limits how long ReadIndex waits for a majority. Default: 7 s.
	Timeout time.Duration
	// CopyTimeout aborts a database copy that makes no progress for this long. Default: 30 s.
	CopyTimeout time.Duration
	// AcceptMixed opens files that are from different moments, as after a copy was put back over newer files. The newer writes then
	// win. By default Open refuses such files with ErrCorrupt.
	AcceptMixed bool
	// NoDirectIO makes a single server write its Raft log through the page cache, as a member of a cluster does.
	NoDirectIO bool
	// SaveRarely lets changes wait for hours before the database is saved, unless they are many. The Raft log has them meanwhile.
	SaveRarely bool
	// Small is for one of many logs in a process. The Raft log then begins with files of 128 KiB, which grow if they fill quickly.
	// The format is the same.
	Small bool
	// Machine can suspend and observe the member, and shrink its buffers. Only tests set it.
	Machine machine.Machine
	// Logger receives messages for operators. Default: slog.Default().
	Logger *slog.Logger

	// The following callbacks report durations for metrics. They are optional, and must not block.

	// Written is called after each write to the Raft log, and Synced after each sync of it.
	Written func(bytes int, took time.Duration)
	Synced  func(took time.Duration)
	// Saved is called after each save of the database.
	Saved func(took time.Duration)
	// MarkerMoved is called after a marker (Raft's snapshot) was written to the Raft log.
	MarkerMoved func(took time.Duration)
	// Copied is called after a copy of another member's database was fetched and stored.
	Copied func(took time.Duration)
}

func (o Options) withDefaults() Options {
	o.HeartbeatInterval = cmp.Or(o.HeartbeatInterval, 100*time.Millisecond)
	o.ElectionTimeout = cmp.Or(o.ElectionTimeout, time.Second)
	o.SnapshotCount = cmp.Or(o.SnapshotCount, 10_000)
	o.CatchUpEntries = cmp.Or(o.CatchUpEntries, 5_000)
	o.Timeout = cmp.Or(o.Timeout, 7*time.Second)
	o.CopyTimeout = cmp.Or(o.CopyTimeout, 30*time.Second)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	o.Database.Logger = cmp.Or(o.Database.Logger, o.Logger)
	o.Database.Machine = o.Machine
	o.Database.Lazy = true // the database may save late, because the Raft log has the unsaved batches
	if o.SaveRarely {
		o.Database.SaveEvery = rareDelay
		o.Database.CheckpointBytes = int64(o.Machine.Size(rareBytes))
	}
	for _, callback := range []*func(time.Duration){&o.Synced, &o.Saved, &o.MarkerMoved, &o.Copied} {
		if *callback == nil {
			*callback = func(time.Duration) {}
		}
	}
	return o
}

// electionTicks returns ElectionTimeout as a number of heartbeat intervals.
func (o Options) electionTicks() int { return max(int(o.ElectionTimeout/o.HeartbeatInterval), 2) }

func (o Options) wal() wal.Options {
	return wal.Options{
		Dir: o.Dir, Continues: o.Database.Path, SegmentBytes: int64(o.Machine.Size(segmentBytes)), Small: o.Small, FirstTerm: o.FirstTerm,
		CacheBytes: int64(o.Machine.Size(wal.DefaultCacheBytes)),
		ReadOnly:   o.Database.ReadOnly, Synced: o.Synced, Written: o.Written, Logger: o.Logger,
	}
}
