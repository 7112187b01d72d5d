package raft

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// Reads in a cluster
//
// A linearizable read must see every write that was acknowledged before the read began. A member cannot tell by itself whether it
// has all those writes: a follower may lag, and a leader may have been replaced. So Log.ReadIndex uses Raft's read index
// (Ongaro's thesis, 6.4):
//
//  1. The caller joins the queue for the next round (readIndex). The first caller in the queue wakes the loop.
//  2. The loop starts a round: one request to the leader for all queued readers (reads.begin). A later reader needs a later round,
//     because a running round may miss a write that this reader must see. Rounds overlap if the members are far apart (package pace).
//  3. The leader notes its commit index, confirms by heartbeats that it is still the leader, and returns the index.
//  4. The loop records the index (reads.confirmed). It also serves all earlier rounds, whose answers may be lost.
//  5. Once this member has applied that index, the round's readers get the bounds of the log (reads.applied).
//
// A round is repeated if it gets no answer or the leader changes (reads.retry). No step trusts a clock, so reads stay correct
// after a process was suspended.
//
// There are two shortcuts. The only voter skips all steps, unless a learner may be ahead of it (updateLocalReads).
// A leader answers a follower without heartbeats if the two members are in the same term and together form a majority (answerDirectly).
// That is safe because no newer leader can be elected without a vote from one of those two members. CLUSTER.md has the proof.

// reads is the state of the ReadIndex rounds. The mutex guards the field "next". Only the Raft loop uses the other fields.
type reads struct {
	mu sync.Mutex
	// next is the queue for the next round.
	next []*reader

	seq uint64
	// running lists the rounds that wait for their read index, oldest first.
	running []round
	// began is the start of the last round, and crowd is the number of its readers.
	began time.Time
	crowd int
	// probe is a round without readers, by which a leader measures the network. probeWanted is set by each append.
	probe       round
	probeWanted bool
	// paused is set during the pause between two rounds.
	paused bool
	// answered lists the rounds that have received their read index, oldest first. They wait until this member has applied that index.
	answered []answeredRound
}

type round struct {
	id      []byte // identifies the request
	began   time.Time
	ticks   int // the round's age
	waiters []*reader
}

type answeredRound struct {
	index   uint64
	waiters []*reader
}

type reader struct {
	answer chan readAnswer // capacity 1
	gone   atomic.Bool     // the caller has returned
}

type readAnswer struct {
	bounds drivers.Bounds
	err    error
}

// retryTicks is the number of ticks that a round waits for an answer before it is repeated.
const retryTicks = 5

// join queues a reader for the next round, and reports whether the queue was empty. If so, the caller must make the
// Raft loop call reads.begin.
func (r *reads) join(w *reader) (first bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.next = append(r.next, w)
	return len(r.next) == 1
}

func (r *reads) takeAll() []*reader {
	r.mu.Lock()
	defer r.mu.Unlock()
	next := r.next
	r.next = nil
	return next
}

func (r *reads) queued() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.next) > 0
}

// These constants delay the next read round under load, so that more readers share the cost of one round. The delay is measured from the
// start of the previous round. Each group of roundCrowd readers in that round adds one roundPause, up to maxPause. So a round with
// fewer than roundCrowd readers causes no delay.
const (
	roundPause = 500 * time.Microsecond
	roundCrowd = 8
	maxPause   = 2 * time.Millisecond
)

// begin starts a round for the queued readers: now, after a pause, or when a running round has its answer.
func (r *reads) begin(n *node) {
	window := n.pace.Reads()
	if r.paused || len(r.running) >= window.Depth || !r.queued() {
		return
	}
	gap := max(window.Gap, min(time.Duration(r.crowd/roundCrowd)*roundPause, maxPause))
	if since := time.Since(r.began); since < gap {
		r.paused = true
		time.AfterFunc(gap-since, func() { n.post(func() { r.resume(n) }) })
		return
	}
	r.send(n, r.takeAll())
}

func (r *reads) resume(n *node) {
	r.paused = false
	r.begin(n)
}

func (r *reads) send(n *node, readers []*reader) {
	next := r.ask(n)
	next.waiters = readers
	r.running = append(r.running, next)
	r.began, r.crowd = next.began, len(readers)
	n.log.opts.Machine.Announce(r)
}

// RoundsInFlight returns the number of running rounds, for the simulator.
func (r *reads) RoundsInFlight() int { return len(r.running) }

// ask requests a read index under a new ID, which includes the term.
func (r *reads) ask(n *node) round {
	r.seq++
	asked := round{began: time.Now()}
	for _, part := range []uint64{n.id ^ n.log.nonce, r.seq, n.rn.BasicStatus().GetTerm()} {
		asked.id = binary.BigEndian.AppendUint64(asked.id, part)
	}
	n.rn.ReadIndex(asked.id)
	return asked
}

// termAsked returns the term in the ID of a read request, or 0 if the ID has none.
func termAsked(m *raftpb.Message) uint64 {
	if len(m.GetEntries()) != 1 || len(m.GetEntries()[0].GetData()) != 3*8 {
		return 0
	}
	return binary.BigEndian.Uint64(m.GetEntries()[0].GetData()[2*8:])
}

// answerDirectly answers a follower's read request without heartbeats, if that is safe, and reports whether it did so.
func (n *node) answerDirectly(m *raftpb.Message) bool {
	status := n.rn.BasicStatus()
	term := status.GetTerm()
	// The leader must have applied an entry of its own term. Before that, its commit index may not cover the writes of earlier leaders.
	isCurrentLeader := status.RaftState == raft.StateLeader && n.appliedTerm == term
	// The asking follower confirms the term. If the two are a majority, no other leader can have committed a write before the request.
	if !isCurrentLeader || termAsked(m) != term || !isMajority(n.conf.Load(), n.id, m.GetFrom()) {
		return false
	}
	n.net.Send([]*raftpb.Message{{
		Type: raftpb.MsgReadIndexResp.Enum(), From: &n.id, To: m.From, Term: &term, Index: status.Commit, Entries: m.GetEntries(),
	}})
	return true
}

func (r *reads) tick(n *node) {
	for i := range r.running {
		r.running[i].ticks++
	}
	if len(r.running) > 0 && r.running[0].ticks >= retryTicks {
		n.counts.slowReads.Add(1)
		r.retry(n)
	}
	// node.post drops the end of a pause if the work queue is full, and the first reader may have given up before it woke the loop.
	r.resume(n)
	if r.probeWanted && r.probe.id == nil && n.state == raft.StateLeader && !onlyVoter(n.conf.Load(), n.id) {
		r.probe = r.ask(n) // Raft repeats it with each heartbeat
		r.probeWanted = false
	}
}

// takeUnanswered gives up the running rounds, so their answers are ignored. It returns their readers, and the queued ones.
func (r *reads) takeUnanswered() (readers []*reader) {
	for _, round := range r.running {
		readers = append(readers, round.waiters...)
	}
	r.running, r.probe = nil, round{}
	return append(readers, r.takeAll()...)
}

// retry replaces the running rounds with a new one.
func (r *reads) retry(n *node) {
	if readers := slices.DeleteFunc(r.takeUnanswered(), func(w *reader) bool { return w.gone.Load() }); len(readers) > 0 {
		r.send(n, readers)
	}
}

func (r *reads) confirmed(n *node, rs raft.ReadState) {
	isAnswered := func(asked round) bool { return bytes.Equal(rs.RequestCtx, asked.id) }
	if isAnswered(r.probe) {
		n.pace.Trip(time.Since(r.probe.began))
		r.probe = round{}
	}
	i := slices.IndexFunc(r.running, isAnswered)
	if i < 0 {
		return
	}
	n.pace.Trip(time.Since(r.running[i].began))
	if onlyVoter(n.conf.Load(), n.id) {
		// Raft answers the only voter at once, even before it has committed the entries of its earlier terms.
		rs.Index = max(rs.Index, n.hard.GetCommit())
	}
	for _, round := range r.running[:i+1] {
		r.answered = append(r.answered, answeredRound{rs.Index, round.waiters})
	}
	r.running = slices.Delete(r.running, 0, i+1)
	r.begin(n)
}

// applied answers the readers of each round whose index has been applied.
func (r *reads) applied(n *node) {
	at := n.applied.Load()
	i := 0
	for i < len(r.answered) && r.answered[i].index <= at {
		i++
	}
	if i == 0 {
		return
	}
	answer := readAnswer{bounds: n.log.Known()}
	for _, round := range r.answered[:i] {
		for _, w := range round.waiters {
			w.answer <- answer
		}
	}
	r.answered = slices.Delete(r.answered, 0, i)
}

func (r *reads) failAll(err error) {
	readers := r.takeUnanswered()
	for _, round := range r.answered {
		readers = append(readers, round.waiters...)
	}
	for _, w := range readers {
		w.answer <- readAnswer{err: err}
	}
	r.answered = nil
}

// readIndex waits until this member has applied all writes acknowledged before the call, and returns the bounds of the log.
func (n *node) readIndex(ctx context.Context) (drivers.Bounds, error) {
	stalled := *n.watchdog.closed.Load()
	select {
	case <-stalled: // a stalled loop never empties the queue, so do not join it
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrNoLeader)
	default:
	}
	r := &reader{answer: make(chan readAnswer, 1)}
	defer r.gone.Store(true)
	limit := time.NewTimer(n.log.opts.Timeout)
	defer limit.Stop()
	if n.reads.join(r) {
		select {
		case n.work <- func() { n.reads.begin(n) }:
		case <-stalled:
			return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrNoLeader)
		case <-limit.C: // the work queue stayed full, because the Raft loop waits for the disk
			return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrNoQuorum)
		case <-ctx.Done():
			return drivers.Bounds{}, ctx.Err()
		case <-n.done:
			return drivers.Bounds{}, n.ended()
		}
	}
	select {
	case a := <-r.answer:
		return a.bounds, a.err
	case <-stalled:
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrNoLeader)
	case <-limit.C:
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrNoQuorum)
	case <-ctx.Done():
		return drivers.Bounds{}, ctx.Err()
	case <-n.done:
		return drivers.Bounds{}, n.ended()
	}
}
