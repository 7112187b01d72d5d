package raft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
)

// A member that is alone uses the same write path as any other member. But its entries are committed as soon as they are persisted,
// and it never waits for a message, a tick or an election. No other member needs its entries, so it also differs in these ways:
//
//   - It writes the Raft log with direct I/O (Log.openRaftLog).
//   - It compacts the Raft log early, and keeps no entries before the marker (Raft's snapshot; see flush.go).
//   - After a failed write to the Raft log, it refuses the batch and keeps running (node.refuseBatches, node.retryable).
//   - Open replays every persisted entry, even beyond the commit index on disk (recover.go).

// single reports whether there is no other member, not even a learner.
func (n *node) single() bool {
	conf := n.conf.Load()
	return onlyVoter(conf, n.id) && len(conf.GetLearners())+len(conf.GetLearnersNext()) == 0
}

// Alone reports whether this server is the only member of its cluster.
func (l *Log) Alone() bool {
	if n := l.node.Load(); n != nil {
		return n.single()
	}
	id := l.identity.Load()
	return id != nil && onlyVoter(l.known.conf, id.Member) && len(members(l.known.conf)) == 1
}

// updateLocalReads decides whether reads may skip Raft. Reads may do so if this member is the only voter and has applied every
// acknowledged write. If the member has been the only voter since it started, Open has applied those writes. Otherwise the member
// must first become the leader and apply an entry of its own term. The writes of all earlier leaders come before that entry.
//
// A learner hears of a commit before this member has applied it, and shows it to its watchers. Reads must wait for the loop meanwhile.
func (n *node) updateLocalReads() {
	only := onlyVoter(n.conf.Load(), n.id)
	n.onlyVoterSinceStart = n.onlyVoterSinceStart && only
	leadsAndIsCurrent := only && n.state == raft.StateLeader && n.appliedTerm == n.term.Load()
	current := n.onlyVoterSinceStart || leadsAndIsCurrent
	n.localReads.Store(current && n.applied.Load() >= n.sharedCommit)
}

// updateTicker stops the ticker while this member is the leader and alone. Otherwise it restarts the ticker.
// A round of reads may still wait for a member that has just left. Only a tick repeats that round.
func (n *node) updateTicker(tick *time.Ticker) {
	idle := n.single() && n.state == raft.StateLeader && len(n.reads.running) == 0
	if idle == n.tickless {
		return
	}
	n.tickless = idle
	if idle {
		tick.Stop()
		return
	}
	n.counts.beat = time.Time{}
	tick.Reset(n.log.opts.HeartbeatInterval)
}

// refuseBatches fails the appends whose entries could not be persisted. Raft still holds these entries, and node.persist will write them
// again. So refuseBatches turns them into no-ops by clearing their data. This is safe only if the member is alone, because otherwise
// another member may already have received the entries.
func (n *node) refuseBatches(entries []*raftpb.Entry, why error) {
	for _, e := range entries {
		if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
			continue
		}
		if c, err := decodeCommand(e.Data); err == nil && n.waiters[c.batch.ID] != nil {
			n.waiters[c.batch.ID] <- why
			delete(n.waiters, c.batch.ID)
		}
		e.Data = nil
	}
}

// The code below implements drivers.Relaxer, for a server that is alone (R10). A batch that is ahead enters the tail at once. Sync later
// proposes its command like any other. So the Raft log and the database keep their formats, and their rules.

var _ drivers.Relaxer = (*Log)(nil)

// proposedAtOnce limits the bytes of one write of Sync.
const proposedAtOnce = 2 << 20

// AppendAhead implements drivers.Relaxer.
func (l *Log) AppendAhead(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if err := errors.Join(batch.Validate(), l.usable(ctx), l.appendFailure()); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	end, hash := l.tail.ends()
	switch n := l.node.Load(); {
	case n == nil || !n.leading.Load():
		return drivers.ErrNotLeader
	case !n.single() || !l.Reserved():
		return errors.New("append: only the reserved log of a single server can be ahead of its disk")
	case end != after:
		return fmt.Errorf("%w: it is at %d", drivers.ErrConflict, end.Position)
	}
	data := appendCommand(nil, after, batch)
	c, err := decodeCommand(data) // the log must not keep the caller's bytes
	if err != nil {
		return err
	}
	l.tail.addAhead(&applied{after: after, batch: c.batch, chain: chain(hash, data), command: data})
	return nil
}

// Sync implements drivers.Relaxer.
func (l *Log) Sync(ctx context.Context) error {
	if len(l.tail.batchesAhead()) == 0 {
		return nil
	}
	n := l.node.Load()
	wanted, _ := l.tail.ends()
	for {
		confirmed, changed := l.tail.confirmed.Next(), n.changed.Next()
		ahead := l.tail.batchesAhead()
		persisted := len(ahead) == 0 || ahead[0].after.Position >= wanted.Position
		// Before the first mark is saved, a start could not tell a lost Raft log from a new store (R2).
		if persisted && l.markSaved.Load() {
			return nil
		}
		if failure := l.raftLog.failure.Load(); failure != nil {
			return fmt.Errorf("sync: %w", *failure)
		}
		n.syncUpTo(wanted.Position)
		select {
		case <-confirmed:
		case <-changed:
		case <-n.done:
			return fmt.Errorf("sync: %w", n.ended())
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// syncUpTo asks the loop to persist the batches up to a position.
func (n *node) syncUpTo(position int64) {
	for old := n.syncWanted.Load(); old < position; old = n.syncWanted.Load() {
		if n.syncWanted.CompareAndSwap(old, position) {
			n.wakeLoop()
		}
	}
}

// wakeLoop makes the loop go round once more. So does a full queue.
func (n *node) wakeLoop() { n.post(func() {}) }

// proposeAhead proposes the next batches that Sync waits for. The loop applies them before it comes here again.
func (n *node) proposeAhead() error {
	wanted := n.syncWanted.Load()
	if wanted == 0 {
		return nil
	}
	size := 0
	for _, a := range n.log.tail.batchesAhead() {
		if a.after.Position >= wanted {
			break
		}
		if size >= proposedAtOnce {
			n.wakeLoop()
			break
		}
		if err := n.rn.Propose(a.command); err != nil {
			return fmt.Errorf("propose a batch that readers have seen: %w", err)
		}
		size += len(a.command)
	}
	return nil
}

// confirm applies the entry of the first batch that is ahead.
func (l *Log) confirm(a *applied, e *raftpb.Entry) error {
	if !bytes.Equal(a.command, e.Data) {
		return fmt.Errorf("%w: entry %d of Raft's log is not the batch that readers have seen", drivers.ErrDiverged, e.GetIndex())
	}
	a.seal(e)
	l.tail.confirmFirst()
	return nil
}

// The database and the Raft log both have the note of drivers.Relaxer, because a store can be rebuilt from either. The database gets it
// first and loses it last, because older versions look only there.

// hasReservedFile reports whether the Raft log in dir may have the note, which is an empty file in its directory.
func hasReservedFile(dir string) bool {
	_, err := os.Lstat(datadir.Reserved.Beside(dir))
	return !errors.Is(err, fs.ErrNotExist)
}

// Reserved implements drivers.Relaxer.
func (l *Log) Reserved() (reserved bool) {
	if l.reservedFile.Load() {
		return true
	}
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		reserved = f.Reserved()
		return nil
	})
	return reserved
}

// Reserve implements drivers.Relaxer.
func (l *Log) Reserve(ctx context.Context) error {
	if !l.Alone() {
		return errors.New("a member of a cluster cannot be ahead of its disk")
	}
	if err := l.withDBLocked(func(f *sqlite.Log) error { return f.Reserve(ctx) }); err != nil {
		return err
	}
	f, err := disk.OpenFile(datadir.Reserved.Beside(l.opts.Dir), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	l.reservedFile.Store(true)
	return errors.Join(f.Sync(), f.Close(), disk.SyncDirectory(l.opts.Dir))
}

// Release implements drivers.Relaxer. The same save takes the last batches, so no copy of the database lacks both them and the note.
func (l *Log) Release(ctx context.Context) error {
	if err := l.Sync(ctx); err != nil {
		return err
	}
	if err := l.flush(ctx); err != nil {
		return err
	}
	if err := datadir.Remove(datadir.Reserved.Beside(l.opts.Dir)); err != nil {
		return err
	}
	l.reservedFile.Store(false)
	return l.withDBLocked(func(f *sqlite.Log) error { return f.Release(ctx) })
}
