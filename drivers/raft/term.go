package raft

import (
	"context"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// The code below raises the term, for a store whose clients may have seen a higher one. Raft allows a member to enter any later term at any
// time, and the other members follow, whatever their release. No entry changes, so members that have restored separately still agree.

// StoredTerm returns the term that the Raft log has, or 0 if there is no Raft log. Call it only before Start.
func (l *Log) StoredTerm() uint64 {
	if l.wal == nil {
		return 0
	}
	hard, _, _ := l.wal.InitialState() // Open has read it
	return hard.GetTerm()
}

// StartInTerm makes Start begin in at least the given term.
func (l *Log) StartInTerm(term uint64) { l.opts.FirstTerm = term }

// enterTerm moves a member that has not run yet to a later term. Raft takes the term of any message, and this one has no other effect.
func (n *node) enterTerm(term uint64) error {
	if term <= n.rn.BasicStatus().GetTerm() {
		return nil
	}
	return n.rn.Step(&raftpb.Message{Type: raftpb.MsgForgetLeader.Enum(), From: new(n.id), To: new(n.id), Term: new(term)})
}

// RaiseTerm makes a leader whose term is lower than the given one stand for election above it. As in a transfer of the leadership,
// the others vote at once. On any other member RaiseTerm does nothing. It must not be called while batches may be ahead of the disk.
func (l *Log) RaiseTerm(ctx context.Context, term uint64) error {
	n := l.node.Load()
	if n == nil {
		return nil
	}
	return n.do(ctx, func() {
		if s := n.rn.BasicStatus(); s.RaftState == raft.StateLeader && s.GetTerm() < term {
			n.pass(&raftpb.Message{Type: raftpb.MsgTimeoutNow.Enum(), From: new(n.id), To: new(n.id), Term: new(term)})
		}
	})
}
