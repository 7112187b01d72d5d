package raft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/internal/base/spans"
)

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
