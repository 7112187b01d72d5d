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
//  2. The loop starts a round: one request to the leader for all queued readers (reads.send). One round runs at a time. A later reader
//     waits for the next round, because the running round may miss a write that this reader must see.
//  3. The leader notes its commit index, confirms by heartbeats that it is still the leader, and returns the index.
//  4. The loop records the index (reads.confirmed) and starts the next round. Under load a short pause comes first (scheduleNext).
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

	seq     uint64
	current []*reader
	id      []byte // identifies the current round's request
	ticks   int    // age of the current round
	began   time.Time
	// paused is set during the pause between two rounds.
	paused bool
	// answered lists the rounds that have received their read index, oldest first. They wait until this member has applied that index.
	answered []answeredRound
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
// Raft loop call beginIfIdle.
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

func (r *reads) beginIfIdle(n *node) {
	if len(r.current) == 0 && !r.paused {
		r.begin(n)
	}
}

// These constants delay the next read round under load, so that more readers share the cost of one round. The delay is measured from the
// start of the previous round. Each group of roundCrowd readers in that round adds one roundPause, up to maxPause. So a round with
// fewer than roundCrowd readers causes no delay.
const (
	roundPause = 500 * time.Microsecond
	roundCrowd = 8
	maxPause   = 2 * time.Millisecond
)

// scheduleNext starts the next round, now or after a pause. The last argument is the number of readers in the previous round.
func (r *reads) scheduleNext(n *node, crowd int) {
	pause := min(time.Duration(crowd/roundCrowd)*roundPause, maxPause) - time.Since(r.began)
	if pause <= 0 {
		r.begin(n)
		return
	}
	r.paused = true
	time.AfterFunc(pause, func() { n.post(func() { r.resume(n) }) })
}

func (r *reads) resume(n *node) {
	r.paused = false
	r.beginIfIdle(n)
}

func (r *reads) begin(n *node) {
	r.current = append(r.current, r.takeAll()...)
	if len(r.current) > 0 {
		r.send(n)
	}
}

// send requests a read index under a new ID, which includes the term. Answers to older IDs are ignored.
func (r *reads) send(n *node) {
	r.seq++
	r.ticks, r.began = 0, time.Now()
	r.id = nil
	for _, part := range []uint64{n.id ^ n.log.nonce, r.seq, n.rn.BasicStatus().GetTerm()} {
		r.id = binary.BigEndian.AppendUint64(r.id, part)
	}
	n.rn.ReadIndex(r.id)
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
	if status.RaftState != raft.StateLeader || n.appliedTerm != term || termAsked(m) != term || !isMajority(n.conf.Load(), n.id, m.GetFrom()) {
		return false
	}
	n.net.Send([]*raftpb.Message{{
		Type: raftpb.MsgReadIndexResp.Enum(), From: &n.id, To: m.From, Term: &term, Index: status.Commit, Entries: m.GetEntries(),
	}})
	return true
}

func (r *reads) tick(n *node) {
	if r.paused {
		// The timer normally ends the pause. End it here too, because node.post drops the timer's call if the work queue is full.
		r.resume(n)
	}
	if len(r.current) == 0 {
		r.begin(n) // readers may still be queued, if the first reader gave up before it woke the loop
		return
	}
	if r.ticks++; r.ticks >= retryTicks {
		n.counts.slowReads.Add(1)
		r.retry(n)
	}
}

// retry repeats the current round, and adds the queued readers to it.
func (r *reads) retry(n *node) {
	r.current = slices.DeleteFunc(append(r.current, r.takeAll()...), func(w *reader) bool { return w.gone.Load() })
	if len(r.current) > 0 {
		r.send(n)
	}
}

func (r *reads) confirmed(n *node, rs raft.ReadState) {
	if len(r.current) == 0 || !bytes.Equal(rs.RequestCtx, r.id) {
		return
	}
	if onlyVoter(n.conf.Load(), n.id) {
		// Raft answers the only voter at once, even before it has committed the entries of its earlier terms.
		rs.Index = max(rs.Index, n.hard.GetCommit())
	}
	crowd := len(r.current)
	r.answered = append(r.answered, answeredRound{rs.Index, r.current})
	r.current = nil
	r.scheduleNext(n, crowd)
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
	readers := append(r.current, r.takeAll()...)
	for _, round := range r.answered {
		readers = append(readers, round.waiters...)
	}
	for _, w := range readers {
		w.answer <- readAnswer{err: err}
	}
	r.current, r.answered = nil, nil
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
		case n.work <- func() { n.reads.beginIfIdle(n) }:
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
