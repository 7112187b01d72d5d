package raft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// Part is one message of a database copy. Each message sets one of the three fields. The first message sets Header, the following
// messages set Rows, and the final message sets Last.
type Part struct {
	Header *CopyHeader
	Rows   []sqlite.Row
	Last   bool
}

// CopyHeader is the header of a copy: the state of the source database.
type CopyHeader struct {
	End      drivers.End
	Scrubbed int64
	Mark     sqlite.Mark
}

// copies tracks the database copies that other members fetch from this member.
type copies struct {
	mu sync.Mutex
	// The map "now" counts each member's running fetches. The set "since" has the members that have fetched a copy since this member
	// became the leader.
	now   map[uint64]int
	since map[uint64]bool
}

func (c *copies) init() { c.now, c.since = map[uint64]int{}, map[uint64]bool{} }

// begin records that a member has started to fetch a copy. The caller must call end afterwards.
func (c *copies) begin(id uint64) (end func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.now[id]++
	c.since[id] = true
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.now[id]--; c.now[id] == 0 {
			delete(c.now, id)
		}
	}
}

func (c *copies) fetches(id uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now[id] > 0
}

func (c *copies) begun(id uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.since[id]
}

// resetBegun forgets the fetches that have ended. It is called when this member becomes the leader.
func (c *copies) resetBegun() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.since)
	for id := range c.now {
		c.since[id] = true
	}
}

var errCopyTimeout = errors.New("no data arrived for too long")

// ServeCopy streams a copy of the database to fn, for the member with the given ID. It blocks scrubs, but no other work. If a call of
// fn takes longer than Options.CopyTimeout, ServeCopy returns an error without waiting for that call.
func (l *Log) ServeCopy(ctx context.Context, id uint64, fn func(Part) error) error {
	release, err := l.lockForCopy(ctx)
	if err != nil {
		return err
	}
	defer release()
	defer l.copies.begin(id)()
	return l.serveCopy(ctx, func(p Part) error {
		taken := make(chan error, 1)
		go func() { taken <- fn(p) }()
		select {
		case err := <-taken:
			return err
		case <-time.After(l.opts.CopyTimeout):
			return errCopyTimeout
		}
	})
}

func (l *Log) serveCopy(ctx context.Context, fn func(Part) error) error {
	var s CopyHeader
	var epoch uint64
	err := l.withDB(ctx, func(_ context.Context, f *sqlite.Log) error {
		epoch, s.Scrubbed = l.Epoch(), f.Bounds().Scrubbed
		s.End, s.Mark = f.LastMark()
		return nil
	})
	if err != nil {
		return err
	}
	if err := fn(Part{Header: &s}); err != nil {
		return err
	}
	for after := int64(0); after < s.End.Position; {
		rows, err := l.rows(ctx, epoch, after, s.End.Position)
		if err != nil {
			return err
		}
		if err := fn(Part{Rows: rows}); err != nil {
			return err
		}
		after = rows[len(rows)-1].Position
	}
	return fn(Part{Last: true})
}

// rows returns the first few rows in (after, upTo]. The row upTo must exist. Each call locks the database only briefly, so the
// database can be replaced during a slow copy. In that case rows returns errReplaced.
func (l *Log) rows(ctx context.Context, epoch uint64, after, upTo int64) (rows []sqlite.Row, err error) {
	err = l.withDB(ctx, func(ctx context.Context, f *sqlite.Log) error {
		if l.Epoch() != epoch {
			return errReplaced
		}
		return f.Rows(ctx, after, upTo, func(slice []sqlite.Row) error {
			rows = slices.Clone(slice)
			return errEnough
		})
	})
	switch {
	case err != nil && !errors.Is(err, errEnough):
		return nil, err
	case len(rows) == 0:
		return nil, fmt.Errorf("%w: %s has no row after %d. %s", drivers.ErrCorrupt, l.opts.Database.Path, after, joinAgain)
	}
	return rows, nil
}

// copySuffix is appended to the database's path to name a fetched copy.
const copySuffix = ".copy"

// fetched is a copy of another member's database. The value exists from the start of the fetch until the copy is installed or
// deleted. A member has at most one such copy. A copy has only committed data, so it stays valid when the leader or the term changes.
type fetched struct {
	// header is nil until the copy is complete.
	header *CopyHeader
	// copyCheck belongs to the fetch until the copy is complete.
	copyCheck copyCheck
	// snap is the marker (Raft's snapshot) to install with the copy. If a leader offers a newer marker and the copy has all batches up
	// to that marker, the newer marker is stored here instead.
	snap *raftpb.Snapshot
	// later is the newest marker that a leader offered during the fetch.
	later *raftpb.Snapshot
	// The flag "given" is set once node.giveCopy has passed the copy's marker to Raft, or has found the copy obsolete. The flag
	// "installed" is set once the copy has replaced the database.
	given, installed bool
	// dropped is set while the copy is being deleted.
	dropped bool
}

// offer records a marker (a Raft snapshot without rows) that a leader sent after the fetch began.
func (f *fetched) offer(snap *raftpb.Snapshot) {
	index := snap.GetMetadata().GetIndex()
	switch {
	case index <= f.snap.GetMetadata().GetIndex():
	case f.header != nil:
		if f.header.covers(snap) {
			f.snap = snap
		}
	case index > f.later.GetMetadata().GetIndex():
		f.later = snap
	}
}

// arrived records that the copy is complete.
func (f *fetched) arrived(header *CopyHeader) {
	f.header = header
	if f.later != nil {
		f.offer(f.later)
	}
}

// covers reports whether the copy has all batches up to the given marker (Raft's snapshot). If the copy and the
// marker end at the same batch, their hashes must match. In that case the marker may have a higher Raft index than
// the copy, because some Raft entries append no batch.
func (s *CopyHeader) covers(snap *raftpb.Snapshot) bool {
	markerEnd, chained, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return false
	}
	entry, hash := decodeMark(s.Mark)
	index, term := snap.GetMetadata().GetIndex(), snap.GetMetadata().GetTerm()
	if s.End == markerEnd {
		// If the copy records no Raft entry (index 0), accept it without comparing hashes. Its rows were written before the Raft log
		// existed, so it has no hash.
		sameHistory := entry.index <= index && entry.term <= term && hash == chained
		return entry.index == 0 || sameHistory
	}
	return s.End.Position > markerEnd.Position && entry.index > index && entry.term >= term
}

// handleSnapshot handles MsgSnap, which means that this member is too far behind to catch up from the Raft log. The member usually
// starts to fetch a copy of the leader's database. It is safe to ignore the message, because the leader repeats it.
func (n *node) handleSnapshot(m *raftpb.Message) {
	snap, now := m.GetSnapshot(), n.rn.BasicStatus()
	switch {
	case m.GetTerm() < now.GetTerm(), snap.GetMetadata().GetIndex() <= now.GetCommit():
		n.pass(m) // this member already has the snapshot's entries, or the term is old; let Raft answer
	case n.fetched != nil:
		n.fetched.offer(snap)
	case n.unackedMarker > 0 && n.unackedMarker == now.GetCommit():
		n.resendSnapshotAck(m)
	default:
		n.fetch(m.GetFrom(), snap)
	}
}

// resendSnapshotAck acknowledges this member's current marker (Raft's snapshot) again, in case the leader missed the first
// acknowledgement. The member does this only once. If the member really needs a newer marker, the leader repeats its MsgSnap, and the
// fetch starts then.
func (n *node) resendSnapshotAck(m *raftpb.Message) {
	n.unackedMarker = 0
	own, err := n.wal.Snapshot()
	if err != nil {
		return
	}
	// Pass this member's own marker to Raft, as if the leader had sent it. Raft already has that marker, and so sends an acknowledgement.
	n.pass(&raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: new(m.GetFrom()), To: new(n.id), Term: new(m.GetTerm()), Snapshot: own,
	})
}

// fetch starts to copy another member's database in the background.
func (n *node) fetch(from uint64, snap *raftpb.Snapshot) {
	f := &fetched{snap: snap, copyCheck: n.log.newCopyCheck()}
	n.fetched = f
	n.log.background.Go(func() {
		n.logger.Info("this member is far behind; fetching a copy of the database", "from", fmt.Sprintf("%x", from))
		header, err := n.log.fetchCopy(n.log.ctx, n.net, from, snap, &f.copyCheck)
		n.log.copyTooLarge.Store(errors.Is(err, drivers.ErrNoSpace))
		if err != nil {
			n.logger.Warn("copying the database was interrupted", "from", fmt.Sprintf("%x", from), "error", err)
		}
		_ = n.do(n.log.ctx, func() {
			if err != nil {
				n.fetched = nil
				return
			}
			f.arrived(header)
		})
	})
}

// CopyTooLarge reports whether the last attempt to fetch a copy of the database has filled the disk.
func (l *Log) CopyTooLarge() bool { return l.copyTooLarge.Load() }

// giveCopy tells Raft about a copy that has been fetched completely. It passes the copy's marker to Raft in a MsgSnap, as if the
// current leader had sent the message. While no leader is known, the marker is held back. giveCopy fails if the copy has another history.
func (n *node) giveCopy() error {
	f := n.fetched
	if f == nil || f.header == nil || f.given {
		return nil
	}
	now := n.rn.BasicStatus()
	// The member may have caught up from the Raft log during the fetch. The copy is then obsolete, and would take batches away.
	stillNeeded := f.snap.GetMetadata().GetIndex() > now.GetCommit() && n.log.checkNotBehind(f.header) == nil
	if stillNeeded {
		if now.Lead == raft.None || now.Lead == n.id {
			return nil
		}
		if err := f.copyCheck.check(f.header.End); err != nil {
			n.log.removeCopy()
			return err
		}
		n.pass(&raftpb.Message{
			Type: raftpb.MsgSnap.Enum(), From: new(now.Lead), To: new(n.id), Term: new(now.GetTerm()), Snapshot: f.snap,
		})
	}
	f.given = true
	return nil
}

// dropCopy clears n.fetched once the copy is installed or obsolete, so that another fetch can start.
func (n *node) dropCopy() {
	f := n.fetched
	switch {
	case f == nil, !f.given, f.dropped:
	case f.installed:
		n.fetched = nil
	default:
		f.dropped = true
		n.log.background.Go(func() {
			n.log.removeCopy()
			_ = n.do(n.log.ctx, func() { n.fetched = nil })
		})
	}
}

// removeCopy deletes an unused copy, which may be large.
func (l *Log) removeCopy() {
	if err := sqlite.RemoveCopy(l.opts.Database.Path + copySuffix); err != nil {
		l.logger.Warn("an unused copy of another member's database could not be removed", "error", err)
	}
}

// checkNotBehind rejects a copy that has fewer batches than this member. That can happen after a crash in node.install, which leaves
// this member's database ahead of its Raft log. The leader then offers a copy, although its own database may be older.
func (l *Log) checkNotBehind(header *CopyHeader) error {
	if end, _ := l.tail.ends(); header.End.Position < end.Position {
		return fmt.Errorf("the copy ends at %d, but this member has the log up to %d", header.End.Position, end.Position)
	}
	return nil
}

// fetchCopy fetches a copy that covers snap, and stores it durably next to the database.
func (l *Log) fetchCopy(ctx context.Context, net Network, from uint64, snap *raftpb.Snapshot, v *copyCheck) (*CopyHeader, error) {
	start := time.Now()
	c, err := sqlite.NewCopy(l.opts.Database.Path+copySuffix, l.opts.Database)
	if err != nil {
		return nil, err
	}
	var header *CopyHeader
	whole := false
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(l.opts.CopyTimeout, func() { cancel(errCopyTimeout) })
	defer timeout.Stop()
	err = net.Copy(ctx, from, func(p Part) error {
		// Local processing does not count towards the timeout.
		timeout.Stop()
		defer timeout.Reset(l.opts.CopyTimeout)
		switch {
		case p.Header != nil:
			if header = p.Header; !header.covers(snap) {
				return fmt.Errorf("the copy ends at %d and does not match entry %d of the Raft log", header.End.Position, snap.GetMetadata().GetIndex())
			}
			return l.checkNotBehind(header)
		case p.Last:
			whole = true
		default:
			if err := c.Write(p.Rows); err != nil {
				return err
			}
			return v.add(p.Rows)
		}
		return nil
	})
	if err != nil && errors.Is(context.Cause(ctx), errCopyTimeout) {
		err = fmt.Errorf("%w: %w", errCopyTimeout, err)
	}
	if err == nil && (header == nil || !whole) {
		err = errors.New("the copy is incomplete")
	}
	if err == nil {
		err = c.Finish(header.Scrubbed, header.End)
	}
	if err != nil {
		return nil, errors.Join(err, c.Abort())
	}
	l.opts.Copied(time.Since(start))
	return header, nil
}

// install replaces the database with the fetched copy, and then resets the Raft log to the given snapshot. In this order, a crash
// between the two steps is safe (R6). install may be retried after an error.
func (n *node) install(snap *raftpb.Snapshot) error {
	n.counts.installing.Store(true)
	defer n.counts.installing.Store(false)
	m := snap.GetMetadata()
	if n.placed != m.GetIndex() {
		if err := n.log.replace(snap); err != nil {
			return fmt.Errorf("install a copy of the database: %w", err)
		}
		n.placed = m.GetIndex()
		if n.fetched != nil {
			n.fetched.installed = true
		}
	}
	// Limit the persisted commit index to the marker's index, because later entries are not in the Raft log yet.
	hard := n.hard
	if hard.GetCommit() > m.GetIndex() {
		hard = &raftpb.HardState{Term: new(hard.GetTerm()), Vote: new(hard.GetVote()), Commit: new(m.GetIndex())}
	}
	if err := n.wal.Install(hard, snap); err != nil {
		return fmt.Errorf("install a copy of the database: %w", err)
	}
	n.placed = 0
	n.hardDirty = hard != n.hard
	n.unackedMarker = m.GetIndex()
	n.setConf(m.GetConfState(), m.GetIndex())
	n.member = n.member || isMember(n.conf.Load(), n.id)
	n.applied.Store(m.GetIndex())
	n.confChanged.All()
	n.logger.Info("installed a copy of the database", "index", m.GetIndex())
	return nil
}

// replace closes the database, moves the fetched copy into its place, and opens the copy.
func (l *Log) replace(snap *raftpb.Snapshot) error {
	markerEnd, _, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return err
	}
	l.flushing.Lock()
	defer l.flushing.Unlock()
	l.cancelDBCtx()
	l.dbMu.Lock()
	defer l.dbMu.Unlock()
	if l.db != nil {
		if err := l.db.Close(); err != nil { // a failed save is like a crash: the Raft log and the copy have those batches
			l.opts.Logger.Warn("the database was not closed cleanly before a copy replaces it", "error", err)
		}
		l.healed += l.db.Integrity().Healed
		l.db = nil
	}
	if !l.swapped {
		if err := l.rollBackSave(); err != nil {
			return err
		}
		copyPath := l.opts.Database.Path + copySuffix
		if err := sqlite.Swap(l.opts.Database.Path, copyPath); err != nil {
			// If only the sync after the rename has failed, the next attempt just opens the copy. That syncs the directory again.
			_, statErr := os.Lstat(copyPath)
			l.swapped = errors.Is(statErr, fs.ErrNotExist)
			return err
		}
		l.swapped = true
	}
	file, err := sqlite.Open(context.WithoutCancel(l.ctx), l.opts.Database)
	if err != nil {
		return err
	}
	end, mark := file.LastMark()
	if end.Position < markerEnd.Position {
		return errors.Join(fmt.Errorf("%w: the copy in %s ends at %d, before %d. %s", drivers.ErrCorrupt, file.Path(), end.Position, markerEnd.Position, joinAgain), file.Close())
	}
	l.copyWatcher.Reset() // do not mistake the sqlite.Open above for another program that is copying the data directory
	l.use(file)
	l.swapped = false
	l.epoch.Add(1)
	_, hash := decodeMark(mark)
	l.tail.reset(end, hash)
	l.replaced.All()
	return nil
}

// rollBackSave gets rid of a journal that a failed save has left beside the closed database. It must not be applied to the copy.
func (l *Log) rollBackSave() error {
	if _, err := os.Lstat(l.current.Load().Path() + "-journal"); err != nil {
		return nil // Swap looks again
	}
	old, err := sqlite.Open(context.WithoutCancel(l.ctx), l.opts.Database)
	if err != nil {
		return err
	}
	return old.Close()
}

// stuckTicks is how long the leader waits for a member to start fetching a copy.
const stuckTicks = 50

// retrySnapshots recovers from a lost MsgSnap, or a lost answer to it. If a member stays in StateSnapshot for stuckTicks ticks,
// retrySnapshots tells Raft to contact that member again. It skips members that are fetching a copy from this leader.
func (n *node) retrySnapshots() {
	if n.state != raft.StateLeader {
		clear(n.stuck)
		return
	}
	n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if pr.State != tracker.StateSnapshot || n.log.copies.fetches(id) {
			delete(n.stuck, id)
			return
		}
		n.stuck[id]++
	})
	for id, ticks := range n.stuck {
		if ticks >= stuckTicks {
			delete(n.stuck, id)
			n.rn.ReportSnapshot(id, raft.SnapshotFailure)
		}
	}
}
