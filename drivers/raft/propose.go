package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
)

// This file takes a batch from its caller to Raft.

var _ drivers.Pipeliner = (*Log)(nil)

// Append implements drivers.Log. Before Start, and on a follower, it returns drivers.ErrNotLeader.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	return l.appendResult(after, l.append(ctx, after, batch))
}

func (l *Log) append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if err := l.prepareAppend(ctx, batch); err != nil {
		return err
	}
	n := l.node.Load()
	if n == nil {
		return drivers.ErrNotLeader
	}
	if end, _ := l.tail.ends(); end != after {
		return conflictAt(end)
	}
	return n.await(n.submit(after, batch, spans.Of(ctx)))
}

// Submit implements drivers.Pipeliner. Call Start first.
func (l *Log) Submit(ctx context.Context, after drivers.End, batch *drivers.Batch) func() error {
	n, err := l.node.Load(), l.prepareAppend(ctx, batch)
	if err == nil && n == nil {
		err = drivers.ErrNotLeader
	}
	if err != nil {
		return func() error { return l.appendResult(after, err) }
	}
	answer := n.submit(after, batch, spans.Of(ctx))
	return func() error { return l.appendResult(after, n.await(answer)) }
}

// Window implements drivers.Pipeliner. The only voter waits for nothing but its disk.
func (l *Log) Window() drivers.Window {
	n := l.node.Load()
	if n == nil || !n.leading.Load() || onlyVoter(n.conf.Load(), n.id) {
		return drivers.Window{Depth: 1}
	}
	return n.pace.Appends()
}

func (l *Log) prepareAppend(ctx context.Context, batch *drivers.Batch) error {
	if err := errors.Join(batch.Validate(), l.usable(ctx)); err != nil {
		return err
	}
	if l.unresolved.Load() {
		return drivers.ErrUnresolved
	}
	return l.Sync(ctx)
}

// appendResult notes an unknown outcome, and names the append in its error.
func (l *Log) appendResult(after drivers.End, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, drivers.ErrUncertain) {
		l.unresolved.Store(true)
	}
	return fmt.Errorf("append after %d: %w", after.Position, err)
}

func conflictAt(end drivers.End) error {
	return fmt.Errorf("%w: it is at %d", drivers.ErrConflict, end.Position)
}

// commandBuffers holds the buffers in which commands are encoded. Raft copies each proposal, so a buffer can be reused after Propose.
// TestRaftCopiesProposals fails if a new version of the Raft library stops copying.
var commandBuffers = sync.Pool{New: func() any { return new([]byte) }}

// proposal is a command on its way to the loop.
type proposal struct {
	after, end drivers.End
	term       uint64 // Batch.Term
	data       *[]byte
	steps      spans.Recorder // may be nil
	answer     chan error
}

// submit hands a batch to the loop. The channel is for node.await.
func (n *node) submit(after drivers.End, batch *drivers.Batch, steps spans.Recorder) <-chan error {
	p := &proposal{after: after, term: batch.Term, steps: steps, answer: make(chan error, 1)}
	p.end = drivers.End{Position: after.Position + int64(len(batch.Entries)), Batch: batch.ID}
	err := n.log.unwritable()
	if err == nil && !n.leading.Load() {
		err = n.notLeading()
	}
	if err != nil {
		p.answer <- err
		return p.answer
	}
	p.data = commandBuffers.Get().(*[]byte)
	*p.data = appendCommand((*p.data)[:0], after, batch)
	select {
	case n.work <- func() { n.propose(p) }:
	case <-n.done:
		p.answer <- n.ended() // not ErrUncertain, because the command was never proposed
	}
	return p.answer
}

// await waits until this member has applied or refused a submitted batch.
func (n *node) await(answer <-chan error) error {
	select {
	case err := <-answer:
		return err
	case <-n.done:
	}
	select {
	case err := <-answer:
		return err
	default:
		return fmt.Errorf("%w: %w", drivers.ErrUncertain, n.ended())
	}
}

// sureEnd is the end of a batch that was proposed in a term, and that no member will skip (R13).
type sureEnd struct {
	end  drivers.End
	term uint64
}

// propose runs on the loop, because elsewhere the term and the log could change between the checks and the proposal.
func (n *node) propose(p *proposal) {
	defer commandBuffers.Put(p.data)
	term := n.rn.BasicStatus().GetTerm()
	end, _ := n.log.tail.ends()
	chained := n.lastSure == sureEnd{p.after, term} && n.waiters[p.after.Batch] != nil
	switch {
	case p.term != 0 && p.term != term: // the member may have lost and regained the leadership
		p.answer <- n.notLeading()
	case p.after != end && !chained:
		p.answer <- conflictAt(end)
	default:
		if err := n.rn.Propose(*p.data); err != nil {
			p.answer <- n.notLeading()
			return
		}
		// An unapplied command, of this leader or an earlier one, could take this command's place. All members would then skip this one.
		nothingUnapplied := n.appliedTerm == term && len(n.waiters) == 0
		n.lastSure = sureEnd{}
		if chained || nothingUnapplied {
			n.lastSure = sureEnd{p.end, term}
		}
		n.waiters[p.end.Batch] = p.answer
		n.timings.add(p.steps)
		n.reads.probeWanted = true
	}
}

// dropWaiters fails all pending appends with drivers.ErrUncertain.
func (n *node) dropWaiters(why error) {
	n.timings = nil
	for id, w := range n.waiters {
		delete(n.waiters, id)
		w <- fmt.Errorf("%w: %w", drivers.ErrUncertain, why)
	}
}

func (n *node) notLeading() error {
	if err := n.failure.Load(); err != nil {
		return *err
	}
	return drivers.ErrNotLeader
}
