package sim

import (
	"fmt"
	"sync"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// A member that forgets a vote or an entry harms a client only if two more faults follow. So the simulator holds each member to its
// word: whatever it has told another member must be in its Raft log at the next start.
const promiseRemembers = "a member remembers its term, its vote and the entries that it has acknowledged"

// word is what a member has told the others in its newest term.
type word struct {
	mu                       sync.Mutex
	term, vote, acknowledged uint64
}

// Observe implements machine.Observer.
func (l *life) Observe(fact any) {
	n := l.node
	if l.killed.Load() {
		return
	}
	var err error
	switch fact := fact.(type) {
	case *raftpb.Message:
		err = n.word.give(fact)
		n.raftID.Store(fact.GetFrom())
		n.followChange(fact)
		n.sendTrap.pass(fact)
		defer l.pass(seamSend, fact.GetType().String())
	case raft.Storage:
		err = n.word.checkKept(fact)
	case interface{ BatchesInFlight() int }:
		n.flights.batches.Store(int64(fact.BatchesInFlight()))
		n.flights.trap.pass(n)
	case interface{ RoundsInFlight() int }:
		if fact.RoundsInFlight() > 1 {
			n.w.reach(pathReadRounds)
		}
	}
	if err != nil && !n.damaged.Load() && !n.w.beyondFaultModel() {
		n.w.fail(promiseRemembers, "%s %v", n, err)
	}
}

// release is for a member that has lost its data, or has set them aside.
func (w *word) release() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.term, w.vote, w.acknowledged = 0, 0, 0
}

func (w *word) give(m *raftpb.Message) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	// A pre-vote names a term that may never begin.
	if m.GetType() == raftpb.MsgPreVote || m.GetType() == raftpb.MsgPreVoteResp || m.GetTerm() < w.term {
		return nil
	}
	if m.GetTerm() > w.term {
		w.term, w.vote, w.acknowledged = m.GetTerm(), 0, 0
	}
	before := w.vote
	switch kind := m.GetType(); {
	case m.GetReject():
	case kind == raftpb.MsgAppResp:
		w.acknowledged = max(w.acknowledged, m.GetIndex())
	case kind == raftpb.MsgVote:
		w.vote = m.GetFrom()
	case kind == raftpb.MsgVoteResp:
		w.vote = m.GetTo()
	}
	if before != 0 && before != w.vote {
		return fmt.Errorf("votes for %x and for %x in term %d", before, w.vote, w.term)
	}
	return nil
}

// checkKept compares the Raft log of a start with the member's word. It reports a breach only once.
func (w *word) checkKept(log raft.Storage) error {
	state, _, _ := log.InitialState() // neither call does any I/O
	last, _ := log.LastIndex()
	w.mu.Lock()
	defer w.mu.Unlock()
	if state.GetTerm() > w.term || state.GetTerm() == w.term && last >= w.acknowledged && (w.vote == 0 || w.vote == state.GetVote()) {
		return nil
	}
	defer func() { w.term, w.vote, w.acknowledged = 0, 0, 0 }()
	return fmt.Errorf("had term %d, vote %x and entry %d, but starts with term %d, vote %x and entry %d",
		w.term, w.vote, w.acknowledged, state.GetTerm(), state.GetVote(), last)
}
