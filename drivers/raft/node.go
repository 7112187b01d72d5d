package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/pace"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// Network carries messages to the other members of the cluster.
//
// A Network may also have the following method, which calls Log.SoundRows on another member. The log then heals damaged rows with it.
//
//	SoundRows(ctx context.Context, from uint64, positions []int64) ([]sqlite.Row, error)
type Network interface {
	// Send sends messages, in order for each recipient. It must not block, and may drop messages.
	Send([]*raftpb.Message)
	// Copy calls ServeCopy on another member, and passes each part of the copy to the callback.
	Copy(ctx context.Context, from uint64, receive func(Part) error) error
}

// node drives Raft for this member. The loop (run) owns every field that is not atomic and has no lock.
type node struct {
	log          *Log
	logger       *slog.Logger
	id           uint64
	rn           *raft.RawNode
	wal          *wal.WAL
	commitNote   commitNote
	writeRaftLog func(*raftpb.HardState, []*raftpb.Entry, bool) error // wal.Save, except in tests
	net          Network

	inbox    *inbox
	work     chan func()
	stop     func()        // ends run
	done     chan struct{} // closed when run has returned
	watchdog watchdog

	state   raft.StateType
	waiters map[drivers.BatchID]chan error
	reads   reads
	timings timings
	pace    pace.Meter
	// lastSure is zero unless the last proposal was sure.
	lastSure sureEnd
	// conf is the applied configuration. Only setConf sets it. Any goroutine may read it, but must not modify it.
	conf atomic.Pointer[raftpb.ConfState]
	// confIndex is the index of the entry that produced conf.
	confIndex uint64
	// appliedTerm is the term of the last applied entry, or 0 if no entry has been applied since Log.Start.
	appliedTerm uint64
	// stuck counts, for each member, the ticks during which the member needed a copy of the database but was not fetching one.
	stuck map[uint64]int
	// divergent is the set of members whose log differs from this member's.
	divergent map[uint64]bool
	// silent counts, by member, the consecutive ticks during which Raft reported the member as inactive.
	silent map[uint64]int
	// unled counts the ticks since the last heartbeat or entries of a leader.
	unled int
	led   lastLeader
	// refused has the members at whose address nothing listens, with the ticks for which that still counts.
	refused map[uint64]int
	pair    pairing
	// followed is set once a leader has called since the start.
	followed bool
	// hard is Raft's hard state. hardDirty is set while the commit index in memory is newer than the commit index on disk.
	hard      *raftpb.HardState
	hardDirty bool

	// localReads is set while this member is the only voter and has applied all acknowledged writes. ReadIndex then needs no messages.
	localReads          atomic.Bool
	sharedCommit        uint64 // the highest commit index that another member may know
	unread              error  // why Raft could not read its log
	onlyVoterSinceStart bool
	tickless            bool // the loop's ticker is stopped

	syncWanted atomic.Int64 // the highest position that Log.Sync has asked for

	applied     atomic.Uint64 // index of the last entry applied
	term        atomic.Uint64
	leader      atomic.Uint64 // 0: none is known
	leading     atomic.Bool
	changed     wait.Signal // the term or the leader has changed, or a stall or a disk failure has begun or ended
	confChanged wait.Signal
	// removed is closed when this member leaves the configuration.
	removed   chan struct{}
	isRemoved bool
	member    bool // this member is or was in the configuration
	failure   atomic.Pointer[error]
	failed    chan struct{} // closed when failure is set
	fetched   *fetched
	// placed records that node.install has already replaced the database with a fetched copy, so that a retry skips that step.
	// It holds the index of the copy's marker (Raft's snapshot) until node.install has also reset the Raft log. Otherwise it is 0.
	placed uint64
	// unackedMarker is nonzero while the leader may not know that this member has installed its marker (Raft's snapshot). The value is
	// the marker's index. It is set at startup and by node.install, and cleared by resendSnapshotAck.
	unackedMarker uint64
	counts        counts
	// abstaining is the number of ticks for which this member still stays out of elections (recover.go).
	abstaining int
	// unmarked limits the log lines about a marker that cannot be written.
	unmarked logging.Reminder
	// lost ends the loop. It is set when a message proves that the Raft log has lost entries, or has others than the leader.
	lost error
}

// These constants limit the size of a message, and the number and total size of unacknowledged messages to one member.
// An entry that exceeds maxMessage is sent in a message of its own.
const (
	maxMessage       = 1 << 20
	maxInflight      = 512
	maxInflightBytes = 16 << 20
)

// maxDrained limits how many queued functions run in one call of node.drain.
const maxDrained = 4096

func newNode(l *Log, w *wal.WAL, net Network) (*node, error) {
	n := &node{
		log: l, logger: l.logger, id: w.Identity().Member, wal: w, writeRaftLog: w.Save, net: net,
		inbox: newInbox(), work: make(chan func(), 64), done: make(chan struct{}),
		waiters: make(map[drivers.BatchID]chan error), removed: make(chan struct{}), failed: make(chan struct{}),
		stuck: make(map[uint64]int), silent: make(map[uint64]int), divergent: make(map[uint64]bool), refused: make(map[uint64]int),
	}
	n.watchdog.limit = l.opts.stallTicks()
	n.watchdog.closed.Store(new(make(chan struct{})))
	snap, err := w.Snapshot()
	if err != nil {
		return nil, err
	}
	known := l.known
	hs, _, err := storage{w, known, n}.InitialState()
	if err != nil {
		return nil, err
	}
	n.onlyVoterSinceStart = onlyVoter(known.conf, n.id)
	n.setConf(known.conf, known.confIndex)
	n.member = isMember(known.conf, n.id)
	n.beginAbstaining()
	n.hard = hs
	l.opts.Machine.Announce(w)
	n.unackedMarker = snap.GetMetadata().GetIndex()
	n.counts.committed.Store(hs.GetCommit())
	n.applied.Store(known.last.index)
	n.term.Store(hs.GetTerm())
	if err := n.loadPact(); err != nil {
		return nil, err
	}
	return n, n.startRaft(known)
}

// startRaft sets n.rn. The entries up to known.last must have been applied.
func (n *node) startRaft(known recovered) (err error) {
	l := n.log
	n.rn, err = raft.NewRawNode(&raft.Config{
		ID: n.id, Storage: storage{n.wal, known, n}, Logger: raftLogger{n.logger},
		ElectionTick: l.opts.electionTicks(), HeartbeatTick: 1,
		MaxSizePerMsg: uint64(l.opts.Machine.Size(maxMessage)), MaxInflightMsgs: maxInflight, MaxInflightBytes: maxInflightBytes,
		CheckQuorum: true, PreVote: l.opts.PreVote, ReadOnlyOption: raft.ReadOnlySafe,
		DisableProposalForwarding: true, StepDownOnRemoval: true,
		Applied: known.last.index,
	})
	return err
}

// run is the Raft loop. It returns when ctx ends or the Raft log fails permanently. It also returns if the server shuts down while the
// loop is retrying a failed write, for example on a full disk.
func (n *node) run(ctx context.Context) error {
	defer close(n.done)
	defer n.failIfUnread()
	defer n.dropWaiters(drivers.ErrClosed)
	tick := time.NewTicker(n.log.opts.HeartbeatInterval)
	defer tick.Stop()
	for {
		n.progressed()
		n.drain()
		if n.lost == nil {
			n.lost = n.giveCopy()
		}
		// A write of the marker can break the Raft log too. An idle member has no later write that would fail.
		if err := cmp.Or(n.lost, n.wal.Broken(), n.proposeAhead()); err != nil {
			n.fail(err)
			return err
		}
		err := n.readyAll(n.log.diskWaitCtx)
		if err == nil && n.log.opts.Witnessed {
			err = n.tendPair(n.log.diskWaitCtx)
		}
		if errors.Is(err, errStoppedUnwritable) {
			return nil
		}
		if err != nil {
			n.fail(err)
			return err
		}
		n.dropCopy()
		n.updateTicker(tick)
		// Wait at the end of each iteration, not at the beginning. A single server starts its election before this loop runs, and the
		// election must finish without waiting for a tick.
		select {
		case <-ctx.Done():
			return n.persistCommitIndex()
		case <-tick.C:
			n.log.opts.Machine.Yield()
			n.tick()
		case <-n.inbox.wake:
		case f := <-n.work:
			f()
		}
	}
}

// drain handles the queued messages and functions, so that Raft can persist and send their results together.
func (n *node) drain() {
	for _, m := range n.inbox.takeAll() {
		n.step(m)
	}
	for range maxDrained {
		select {
		case f := <-n.work:
			f()
		default:
			return
		}
	}
}

// step handles a message from another member. A MsgSnap is held back from Raft until the database copy has been fetched.
//
// If this member is the only voter, it ignores senders outside its configuration. Such senders exist after ForceNew, if the old cluster
// still runs. The old leader must not make this member its follower again, and this member's answers must not disturb the old cluster.
func (n *node) step(m *raftpb.Message) {
	if conf := n.conf.Load(); onlyVoter(conf, n.id) && !isMember(conf, m.GetFrom()) {
		return
	}
	if n.leadsItself(m) || n.distrusts(m) || n.isDivergent(m) || !n.admits(m) || n.heldBack(m) {
		return
	}
	n.hear(m)
	switch m.GetType() {
	case raftpb.MsgSnap:
		n.handleSnapshot(m)
	case raftpb.MsgHeartbeat, raftpb.MsgApp:
		n.unled = 0
		n.led = lastLeader{m.GetFrom(), m.GetTerm()}
		n.pass(m)
	case raftpb.MsgVote:
		n.pass(m)
		n.campaignAfterRefusal(m)
	case raftpb.MsgReadIndex:
		if !n.answerDirectly(m) {
			n.pass(m)
		}
	default:
		n.pass(m)
	}
}

func (n *node) pass(m *raftpb.Message) {
	// Do not fail if Raft rejects the message. For example, Raft rejects responses from unknown members.
	if err := n.rn.Step(m); err != nil && !errors.Is(err, raft.ErrStepPeerNotFound) {
		n.logger.Debug("refused a message from another member", "from", fmt.Sprintf("%x", m.GetFrom()), "type", m.GetType(), "error", err)
	}
}

func (n *node) tick() {
	n.counts.tick(n, time.Now())
	n.countSilence()
	if n.abstaining > 0 {
		n.tickAbstaining()
	} else {
		n.rn.Tick()
	}
	if n.state != raft.StateLeader {
		n.unled++
	}
	n.forgetSilentLeader()
	n.tickContact()
	n.campaignEarly()
	n.reads.tick(n)
	n.retrySnapshots()
}

// forgetSilentLeader implements Options.ForgetSilentLeader. Raft forgets a leader only when it starts an election, which a learner never does.
func (n *node) forgetSilentLeader() {
	if !n.log.opts.ForgetSilentLeader || n.state != raft.StateFollower {
		return
	}
	if n.unled >= 2*n.log.opts.electionTicks() && n.leader.Load() != 0 {
		_ = n.rn.ForgetLeader() // a follower accepts that
	}
}

// fail records that the Raft log can no longer be trusted, and fails all pending reads.
func (n *node) fail(err error) {
	n.failure.Store(&err)
	close(n.failed)
	n.logger.Error("the Raft log failed; this member does not take part until it is restarted", "error", err)
	n.setLeader(0, false)
	n.localReads.Store(false)
	n.reads.failAll(err)
}

// do runs fn on the loop and waits for it.
func (n *node) do(ctx context.Context, fn func()) error {
	ran := make(chan struct{})
	select {
	case n.work <- func() { fn(); close(ran) }:
	case <-ctx.Done():
		return ctx.Err()
	case <-n.done:
		return n.ended()
	}
	select {
	case <-ran:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-n.done:
		return n.ended()
	}
}

// post queues fn for the loop without waiting. It drops fn if the queue is full.
func (n *node) post(fn func()) {
	select {
	case n.work <- fn:
	default:
	}
}

// ended returns the reason why the loop has ended.
func (n *node) ended() error {
	if err := n.failure.Load(); err != nil {
		return *err
	}
	return drivers.ErrClosed
}

func (n *node) setLeader(leader uint64, leading bool) {
	if n.leader.Load() == leader && n.leading.Load() == leading {
		return
	}
	n.leading.Store(leading)
	n.leader.Store(leader)
	n.changed.All()
}

// ErrBusy means that the inbox was full and an important message was dropped. The sender should call Unreachable.
var ErrBusy = errors.New("raft: messages arrive faster than they are processed")

// The limits of the inbox. An empty inbox accepts a message of any size.
const (
	inboxSize  = 4096
	inboxBytes = 2 * maxInflightBytes
)

// inbox queues messages from other members for the loop, and never blocks. A full inbox drops messages, which Raft tolerates.
type inbox struct {
	wake chan struct{} // signaled after a push

	mu       sync.Mutex
	messages []*raftpb.Message
	bytes    int
}

func newInbox() *inbox { return &inbox{wake: make(chan struct{}, 1)} }

// sizeOf estimates the memory that m uses.
func sizeOf(m *raftpb.Message) int {
	size := 64 + len(m.GetContext()) + len(m.GetSnapshot().GetData())
	for _, e := range m.GetEntries() {
		size += 32 + len(e.GetData())
	}
	return size
}

// push queues m, or drops m if the inbox is full. It returns ErrBusy if the sender must be told that m was dropped.
func (b *inbox) push(m *raftpb.Message) error {
	size := sizeOf(m)
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.messages) >= inboxSize || len(b.messages) > 0 && b.bytes+size > inboxBytes {
		// The sender assumes that entries and snapshots arrive, so report their loss. The sender repeats other messages anyway.
		if len(m.GetEntries()) > 0 || m.GetType() == raftpb.MsgSnap {
			return ErrBusy
		}
		return nil
	}
	b.messages = append(b.messages, m)
	b.bytes += size
	select {
	case b.wake <- struct{}{}:
	default:
	}
	return nil
}

func (b *inbox) takeAll() []*raftpb.Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	all := b.messages
	b.messages, b.bytes = nil, 0
	return all
}

// storage implements raft.Storage. Only the loop uses it.
type storage struct {
	*wal.WAL
	known recovered
	node  *node
}

// InitialState returns the state after the replay in Open. It raises the commit index to the last replayed entry, which is committed.
func (s storage) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	hs, _, err := s.WAL.InitialState()
	if hs != nil && hs.GetCommit() < s.known.last.index {
		hs.Commit = new(s.known.last.index)
	}
	return hs, s.known.conf, err
}

// Entries adds a remedy to an error about damage. Raft panics with that error: see node.failIfUnread.
func (s storage) Entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	entries, err := s.WAL.Entries(lo, hi, maxSize)
	if err != nil && !errors.Is(err, raft.ErrCompacted) && !errors.Is(err, raft.ErrUnavailable) {
		s.node.unread = s.node.log.withRemedy(err)
		return nil, s.node.unread
	}
	return entries, err
}

// failIfUnread turns Raft's panic after a failed read into a failure of this member. The loop must defer it directly.
func (n *node) failIfUnread() {
	if n.unread != nil && recover() != nil {
		n.fail(n.unread)
	}
}

// Snapshot returns a marker (Raft's snapshot; see flush.go) with the newest configuration. An older marker might omit a new member, and
// that member would reject it. If the stored marker is too old and cannot be advanced now, Snapshot returns
// ErrSnapshotTemporarilyUnavailable. Raft retries after that error, and panics on any other.
func (s storage) Snapshot() (*raftpb.Snapshot, error) {
	snap, err := s.WAL.Snapshot()
	if err != nil || snap.GetMetadata().GetIndex() >= s.node.confIndex {
		return snap, err
	}
	switch index, err := s.node.moveMarker(); {
	case err != nil:
		if s.node.unmarked.Due(err.Error()) { // Raft asks again with each heartbeat
			s.node.logger.Error("a member waits for a copy of the database, but its start cannot be recorded, trying again", "error", err)
		}
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	case index == 0:
		s.node.log.requestSave()
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	s.node.unmarked.Over()
	return s.WAL.Snapshot()
}

// Counts holds this member's Raft metrics, counted since its start. Unlike Log.Status, Log.Counts does not block
// while the Raft loop waits for the disk.
type Counts struct {
	// Committed and Applied are the indexes of the last committed and the last applied Raft entry.
	Committed, Applied uint64
	// LeaderChanges counts how often this member learned of a new leader.
	LeaderChanges uint64
	// LateHeartbeats counts the heartbeats that this member sent more than one interval late.
	LateHeartbeats uint64
	// SlowReads counts the ReadIndex rounds that timed out and were repeated.
	SlowReads uint64
	// Installing is set while a fetched copy replaces the database.
	Installing bool
}

// Counts returns the metrics, or false before Start.
func (l *Log) Counts() (Counts, bool) {
	n := l.node.Load()
	if n == nil {
		return Counts{}, false
	}
	applied := n.applied.Load()
	return Counts{
		Committed: max(n.counts.committed.Load(), applied), Applied: applied, LeaderChanges: n.counts.leaders.Load(),
		LateHeartbeats: n.counts.late.Load(), SlowReads: n.counts.slowReads.Load(), Installing: n.counts.installing.Load(),
	}, true
}

type counts struct {
	committed, leaders, late, slowReads atomic.Uint64
	installing                          atomic.Bool
	beat                                time.Time // when the leader's last heartbeats went out; zero if it has sent none
}

// tick counts late heartbeats. As in etcd, a heartbeat is late if it follows the previous one by more than two intervals.
func (c *counts) tick(n *node, now time.Time) {
	if n.state != raft.StateLeader {
		c.beat = time.Time{}
		return
	}
	if !c.beat.IsZero() && now.Sub(c.beat) > 2*n.log.opts.HeartbeatInterval {
		conf := n.conf.Load()
		c.late.Add(uint64(len(conf.GetVoters()) + len(conf.GetLearners()) - 1))
	}
	c.beat = now
}

// raftLogger lets the Raft library log to slog. Raft's Info messages are logged at the Debug level, because this package logs the
// important events itself.
type raftLogger struct{ to *slog.Logger }

func (l raftLogger) Debug(v ...any)            { l.to.Debug(fmt.Sprint(v...)) }
func (l raftLogger) Debugf(f string, v ...any) { l.to.Debug(fmt.Sprintf(f, v...)) }
func (l raftLogger) Info(v ...any)             { l.to.Debug(fmt.Sprint(v...)) }
func (l raftLogger) Infof(f string, v ...any)  { l.to.Debug(fmt.Sprintf(f, v...)) }

func (l raftLogger) Warning(v ...any)            { l.to.Warn(fmt.Sprint(v...)) }
func (l raftLogger) Warningf(f string, v ...any) { l.to.Warn(fmt.Sprintf(f, v...)) }
func (l raftLogger) Error(v ...any)              { l.to.Error(fmt.Sprint(v...)) }
func (l raftLogger) Errorf(f string, v ...any)   { l.to.Error(fmt.Sprintf(f, v...)) }

// Fatal and Panic must not return. Raft calls them when continuing would break the consensus.
func (l raftLogger) Fatal(v ...any)            { panic(fmt.Sprint(v...)) }
func (l raftLogger) Fatalf(f string, v ...any) { panic(fmt.Sprintf(f, v...)) }
func (l raftLogger) Panic(v ...any)            { panic(fmt.Sprint(v...)) }
func (l raftLogger) Panicf(f string, v ...any) { panic(fmt.Sprintf(f, v...)) }
