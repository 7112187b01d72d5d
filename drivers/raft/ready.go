package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/base/spans"
)

func (n *node) readyAll(ctx context.Context) error {
	for n.rn.HasReady() {
		if err := n.ready(ctx); err != nil {
			return err
		}
	}
	return nil
}

// ready handles one raft.Ready. A follower persists its state before it sends messages. The leader sends first, so that it and the
// followers write to disk in parallel (R5; Raft thesis, 10.2.1).
func (n *node) ready(ctx context.Context) error {
	rd := n.rn.Ready()
	if rd.SoftState != nil {
		n.softState(rd.SoftState)
	}
	if t := rd.HardState.GetTerm(); rd.HardState != nil && t != n.term.Load() {
		n.term.Store(t)
		n.changed.All()
	}
	if rd.HardState != nil && !n.single() {
		n.sharedCommit = rd.HardState.GetCommit()
		n.updateLocalReads()
	}
	sendsFirst := n.state == raft.StateLeader
	if sendsFirst && slices.ContainsFunc(rd.CommittedEntries, changesMembers) {
		// A removed member leaves once it learns of this commit. If the leader then forgot the commit, it would need that member's vote.
		sendsFirst = false
		rd.MustSync = true
	}
	if n.log.opts.Witnessed {
		if err := n.retryWrite(ctx, func() error { return n.giveUpBefore(&rd) }); err != nil {
			return err
		}
	}
	syncs := n.timeReady(rd.Entries)
	if sendsFirst {
		n.send(rd.Messages)
	}
	appliesFirst := n.mayApplyFirst(&rd)
	if rd.HardState != nil {
		n.hard, n.hardDirty = rd.HardState, true
		n.counts.committed.Store(rd.HardState.GetCommit())
	}
	if appliesFirst {
		if err := n.deliver(ctx, &rd); err != nil {
			return err
		}
	}
	if err := n.persist(ctx, &rd); err != nil {
		return err
	}
	for _, s := range syncs {
		s.End(spans.Sync)
	}
	n.progressed()
	if !sendsFirst {
		n.send(rd.Messages)
	}
	if !appliesFirst {
		if err := n.deliver(ctx, &rd); err != nil {
			return err
		}
	}
	n.rn.Advance(rd)
	return nil
}

// mayApplyFirst reports whether rd only adds entries behind the committed ones, which are then persisted already. Their clients need
// not wait for the sync of later batches.
func (n *node) mayApplyFirst(rd *raft.Ready) bool {
	newTerm := rd.HardState != nil && rd.HardState.GetTerm() != n.hard.GetTerm()
	if len(rd.Entries) == 0 || rd.Snapshot != nil || newTerm {
		return false
	}
	return !slices.ContainsFunc(rd.CommittedEntries, func(e *raftpb.Entry) bool {
		return changesMembers(e) || e.GetIndex() >= rd.Entries[0].GetIndex()
	})
}

// deliver applies the committed entries of rd, and answers the appends and the reads that wait for them.
func (n *node) deliver(ctx context.Context, rd *raft.Ready) error {
	n.timings.committed(rd.CommittedEntries)
	n.detectLoss(rd.CommittedEntries)
	if err := n.applyAll(ctx, rd.CommittedEntries); err != nil {
		return err
	}
	n.updateLocalReads()
	for _, rs := range rd.ReadStates {
		n.reads.confirmed(n, rs)
	}
	n.reads.applied(n)
	n.noteCommitted(rd.CommittedEntries)
	return nil
}

func changesMembers(e *raftpb.Entry) bool { return e.GetType() != raftpb.EntryNormal }

func (n *node) softState(s *raft.SoftState) {
	was := n.state
	n.state = s.RaftState
	leading := s.RaftState == raft.StateLeader
	if was != raft.StateLeader && leading {
		n.log.copies.resetBegun()
	}
	if was == raft.StateLeader && !leading {
		// The waiters learn their outcome from ReadIndex. Their entries may still be committed, so it must not be local.
		n.onlyVoterSinceStart = false
		n.updateLocalReads()
		n.dropWaiters(errors.New("this member is no longer the leader"))
	}
	if s.Lead != n.leader.Load() {
		n.logger.Info("the leader has changed", "leader", fmt.Sprintf("%x", s.Lead), "this_member", fmt.Sprintf("%x", n.id), "term", n.rn.BasicStatus().GetTerm())
	}
	if s.Lead != raft.None && s.Lead != n.leader.Load() {
		n.counts.leaders.Add(1)
	}
	n.setLeader(s.Lead, leading)
	n.pace.Forget()
	n.reads.retry(n)
}

// persist writes rd to the Raft log, and retries while the disk is full. The other members continue without this one meanwhile.
func (n *node) persist(ctx context.Context, rd *raft.Ready) error {
	if rd.Snapshot != nil && !raft.IsEmptySnap(rd.Snapshot) {
		if err := n.retryWrite(ctx, func() error { return n.install(rd.Snapshot) }); err != nil {
			return err
		}
	}
	if len(rd.Entries) == 0 && !rd.MustSync {
		// Skip the write: only the commit index can have changed. The next write includes that index.
		// After a crash, Raft learns the index again.
		return nil
	}
	return n.retryWrite(ctx, func() error {
		var hs *raftpb.HardState
		if n.hardDirty {
			hs = n.hard
		}
		start := time.Now()
		err := n.writeRaftLog(hs, rd.Entries, rd.MustSync)
		n.pace.Work(time.Since(start))
		// A single server refuses the batches of a failed write. But it keeps those that are ahead, because readers have seen them (R10).
		if n.retryable(err) && n.single() && len(n.log.tail.batchesAhead()) == 0 {
			// Record the failure first. Otherwise the refused caller's next append could pass Log.unwritable, and wait for this loop.
			n.log.setDiskError(&n.log.raftLog, err)
			n.refuseBatches(rd.Entries, err)
		}
		n.hardDirty = n.hardDirty && err != nil
		return err
	})
}

// persistCommitIndex syncs the commit index, so that the next Open can replay all committed entries.
func (n *node) persistCommitIndex() error {
	if !n.hardDirty {
		return nil
	}
	return n.wal.Save(n.hard, nil, true)
}

// writeRetryDelay is the pause before a failed write is retried, for example on a full disk.
const writeRetryDelay = 500 * time.Millisecond

func (n *node) retryWrite(ctx context.Context, fn func() error) error {
	for {
		err := fn()
		retryable := n.retryable(err)
		if err == nil || retryable {
			n.log.setDiskError(&n.log.raftLog, err)
		}
		if !retryable {
			return err
		}
		select {
		case <-time.After(writeRetryDelay):
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", errStoppedUnwritable, ctx.Err())
		}
	}
}

// retryable reports whether a failed write may be retried. Every member retries on a full disk. A single server also retries after
// other errors, because no other member can take over. It does so only if the failed write certainly changed nothing.
func (n *node) retryable(err error) bool {
	changedNothing := err != nil && !errors.Is(err, drivers.ErrUncertain) && !errors.Is(err, wal.ErrBroken) && !errors.Is(err, drivers.ErrClosed)
	return errors.Is(err, drivers.ErrNoSpace) || changedNothing && n.single()
}

var errStoppedUnwritable = errors.New("the server stops while its disk cannot be written")

func (n *node) applyAll(ctx context.Context, entries []*raftpb.Entry) error {
	for _, e := range entries {
		if err := n.apply(ctx, e); err != nil {
			return err
		}
		n.applied.Store(e.GetIndex())
		n.appliedTerm = e.GetTerm()
		n.progressed()
	}
	return nil
}

func (n *node) apply(ctx context.Context, e *raftpb.Entry) error {
	if err := checkLeadsTo(e, n.log.known.inDB); err != nil {
		return err
	}
	cc, err := confChangeOf(e)
	switch {
	case err != nil:
		return err
	case cc != nil:
		return n.applyConf(cc, e.GetIndex())
	case len(e.Data) == 0:
		return nil // a no-op: the first entry of a new leader, or an entry that node.refuseBatches has emptied
	}
	return n.applyCommand(ctx, e)
}

// confChangeOf returns the configuration change in e, or nil if there is none.
func confChangeOf(e *raftpb.Entry) (cc raftpb.ConfChangeI, err error) {
	switch e.GetType() {
	case raftpb.EntryConfChange:
		v1 := new(raftpb.ConfChange)
		cc, err = v1, proto.Unmarshal(e.Data, v1)
	case raftpb.EntryConfChangeV2:
		v2 := new(raftpb.ConfChangeV2)
		cc, err = v2, proto.Unmarshal(e.Data, v2)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: entry %d of Raft's log: %w", drivers.ErrCorrupt, e.GetIndex(), err)
	}
	return cc, nil
}

// applyCommand applies a command, and answers the append that waits for it.
func (n *node) applyCommand(ctx context.Context, e *raftpb.Entry) error {
	if err := n.log.awaitRoom(ctx); err != nil {
		return err
	}
	var waiter chan error
	err := n.log.applyToTail(e, func(id drivers.BatchID) (foreign bool) {
		waiter = n.waiters[id]
		delete(n.waiters, id)
		return waiter == nil
	})
	if errors.Is(err, drivers.ErrConflict) {
		if waiter != nil {
			waiter <- err
		}
		return nil
	}
	if err == nil && !n.log.markSaved.Load() {
		// Save the first batch to the database file at once. Its sqlite.Mark names its Raft entry, and so proves that a Raft log existed.
		// A later start can then detect that the Raft log is missing (R2).
		err = n.retryWrite(ctx, func() error { return n.log.saveAll(ctx) })
		n.log.markSaved.Store(err == nil)
		n.log.tail.confirmed.All()
	}
	if err == nil && waiter != nil {
		waiter <- nil
	}
	return err
}

// applyToTail is Raft's state machine. It appends the command's batch if the log ends where the command expects. If the log is already
// longer, applyToTail returns drivers.ErrConflict. That happens, for example, if the member already has the batch from a fetched copy
// of the database (R3). For any other mismatch, applyToTail returns drivers.ErrDiverged.
func (l *Log) applyToTail(e *raftpb.Entry, foreign func(drivers.BatchID) bool) error {
	if ahead := l.tail.batchesAhead(); len(ahead) > 0 {
		return l.confirm(ahead[0], e)
	}
	c, err := decodeCommand(e.Data)
	if err != nil {
		return fmt.Errorf("entry %d: %w", e.GetIndex(), err)
	}
	others := foreign(c.batch.ID)
	end, hash := l.tail.ends()
	if c.after != end {
		if c.after.Position >= end.Position {
			// The logs have diverged: the command follows a batch that this member's log never had.
			return fmt.Errorf("%w: entry %d of Raft's log comes after %x at position %d, and this member's log ends with %x at %d. %s",
				drivers.ErrDiverged, e.GetIndex(), c.after.Batch, c.after.Position, end.Batch, end.Position, refounded)
		}
		return drivers.ErrConflict
	}
	a := &applied{after: c.after, batch: c.batch, chain: chain(hash, e.Data), foreign: others}
	a.seal(e)
	l.tail.add(a)
	return nil
}

func (n *node) applyConf(cc raftpb.ConfChangeI, index uint64) error {
	n.setConf(n.rn.ApplyConfChange(cc), index)
	// Persist the commit index now. Otherwise this member would restart with the old configuration: it might need the vote of a removed
	// member, or not know that it was itself removed. Ignore a full disk, because the leader has synced the commit index.
	if err := n.persistCommitIndex(); err != nil && !errors.Is(err, drivers.ErrNoSpace) {
		return err
	}
	switch {
	case isMember(n.conf.Load(), n.id):
		n.member = true
	case n.member && !n.isRemoved:
		n.isRemoved = true
		close(n.removed)
	}
	n.publishPair() // after a linearizable read, a member compares PairState.Since with the records of its witness
	n.confChanged.All()
	return nil
}

// setConf publishes the configuration that the Raft entry at the given index has produced. The caller must not modify conf afterwards.
func (n *node) setConf(conf *raftpb.ConfState, index uint64) {
	n.conf.Store(conf)
	n.confIndex = index
	n.pace.Forget()
	n.pairConfChanged()
	n.updateLocalReads()
}

// isMajority reports whether the given members are a majority of the voters. The IDs must be distinct. The result is always false for
// a joint configuration.
func isMajority(conf *raftpb.ConfState, ids ...uint64) bool {
	votes := 0
	for _, id := range ids {
		if slices.Contains(conf.GetVoters(), id) {
			votes++
		}
	}
	return len(conf.GetVotersOutgoing()) == 0 && votes > len(conf.GetVoters())/2
}

func onlyVoter(conf *raftpb.ConfState, id uint64) bool {
	return len(conf.GetVotersOutgoing()) == 0 && slices.Equal(conf.GetVoters(), []uint64{id})
}

func isVoter(conf *raftpb.ConfState, id uint64) bool { return slices.Contains(conf.GetVoters(), id) }

func isMember(conf *raftpb.ConfState, id uint64) bool {
	for _, ids := range [][]uint64{conf.GetVoters(), conf.GetVotersOutgoing(), conf.GetLearners(), conf.GetLearnersNext()} {
		if slices.Contains(ids, id) {
			return true
		}
	}
	return false
}

// timings measures the sync and the replication of the traced appends, which it has in their order. Only the Raft loop uses it.
type timings []*timing

type timing struct {
	to spans.Recorder
	// index is the last entry of the Ready that had the append. It is 0 before that Ready.
	index       uint64
	replication spans.Timer
}

// add is called after a proposal. It ignores a nil recorder.
func (ts *timings) add(to spans.Recorder) {
	if to != nil {
		*ts = append(*ts, &timing{to: to})
	}
}

// timeReady is called before the messages of a Ready are sent. The first Ready with entries after a proposal has that proposal.
// timeReady returns a timer for the sync of each such proposal.
func (n *node) timeReady(entries []*raftpb.Entry) (syncs []spans.Timer) {
	for _, t := range n.timings {
		if t.index != 0 || len(entries) == 0 {
			continue
		}
		t.index = entries[len(entries)-1].GetIndex()
		if !onlyVoter(n.conf.Load(), n.id) {
			t.replication = spans.StartFor(t.to)
		}
		syncs = append(syncs, spans.StartFor(t.to))
	}
	return syncs
}

// committed is called before committed entries are applied.
func (ts *timings) committed(entries []*raftpb.Entry) {
	for _, t := range *ts {
		if t.index == 0 || len(entries) == 0 || entries[len(entries)-1].GetIndex() < t.index {
			return
		}
		t.replication.End(spans.Replicate)
		*ts = (*ts)[1:]
	}
}
