package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// This file notices that the partner has failed, and makes this member the only voter. See "Going alone" in PAIR.md.

// contact is what the loop has heard from its partner.
type contact struct {
	partner uint64
	// seen is set once the partner has sent anything, and worked once one of the two has followed the other.
	seen, worked bool
	// silent counts the ticks since that last happened.
	silent int
	// behind counts the ticks for which a follower has lacked entries, and has stayed at the index match.
	behind int
	match  uint64
	lost   bool
}

// These limits are in election timeouts.
const (
	// A starting member gives its partner time to start too, and more for their election. It may run on an old copy of its disk.
	startTimeouts, firstElectionTimeouts = 3, 10
	// behindTimeouts is for a link that carries heartbeats, but no entries.
	behindTimeouts = 5
)

// hear is called for each message that Raft gets. Requests for votes do not count: a link may work in one direction only.
func (n *node) hear(m *raftpb.Message) {
	c := &n.pair.contact
	if c.partner == 0 || m.GetFrom() != c.partner {
		return
	}
	c.seen = true
	term := n.rn.BasicStatus().GetTerm()
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgApp:
		if m.GetTerm() < term {
			return
		}
	case raftpb.MsgHeartbeatResp, raftpb.MsgAppResp:
		if m.GetTerm() != term || n.state != raft.StateLeader {
			return
		}
	default:
		return
	}
	c.worked = true
	c.silent = 0
	c.lost = c.behind >= behindTimeouts*n.log.opts.electionTicks()
}

func (n *node) tickContact() {
	c := &n.pair.contact
	if c.partner == 0 {
		return
	}
	c.silent++
	c.behind++
	last, _ := n.wal.LastIndex()
	n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id == c.partner && (n.state != raft.StateLeader || pr.Match != c.match || pr.Match >= last) {
			c.behind = 0
			c.match = pr.Match
		}
	})
	c.lost = c.lost || c.silent >= n.silenceLimit()
}

// silenceLimit returns the ticks after which the partner is lost.
func (n *node) silenceLimit() int {
	c, timeout := &n.pair.contact, n.log.opts.electionTicks()
	switch {
	case !c.worked && c.seen:
		return firstElectionTimeouts * timeout
	case !c.worked:
		return startTimeouts * timeout
	case n.refused[c.partner] > 0:
		return missedTicks
	case n.state == raft.StateLeader:
		return timeout
	}
	return timeout * 3 / 2 // the leader claims first if the two only lose each other, so its pending writes succeed
}

// pairConfChanged is called with each new configuration.
func (n *node) pairConfChanged() {
	if !n.log.opts.Witnessed {
		return
	}
	n.pair.entitled = n.pair.entitled || onlyVoter(n.conf.Load(), n.id)
	if partner := n.partner(); partner != n.pair.contact.partner {
		running := n.rn != nil
		n.pair.contact = contact{partner: partner, worked: running}
	}
}

// checkTakeoverKnown fails if a MsgApp shows that this member was alone later than its Raft log knows. Only this member can have
// committed the entry that took its partner's vote. If it applied that entry again, it would go on alone with old data.
func (n *node) checkTakeoverKnown(m *raftpb.Message) error {
	for _, e := range m.Entries {
		cc, _ := confChangeOf(e) // node.apply reports the error
		if cc == nil || e.GetIndex() > m.GetCommit() {
			continue
		}
		term, err := n.wal.Term(e.GetIndex())
		if hasEntry := errors.Is(err, raft.ErrCompacted) || err == nil && term == e.GetTerm(); hasEntry {
			continue
		}
		conf := n.conf.Load()
		demotes := func(c *raftpb.ConfChangeSingle) bool {
			return c.GetType() == raftpb.ConfChangeAddLearnerNode && c.GetNodeId() == m.GetFrom()
		}
		fromPartner := len(members(conf)) == 2 && isMember(conf, n.id) && isVoter(conf, m.GetFrom())
		if fromPartner && slices.ContainsFunc(cc.AsV2().GetChanges(), demotes) {
			return fmt.Errorf("%w: the Raft log in %s is an old copy: it lacks entry %d, by which this member took over from its partner. %s",
				drivers.ErrCorrupt, n.log.opts.Dir, e.GetIndex(), joinAgain)
		}
	}
	return nil
}

// leadsItself reports whether a message must be kept from Raft, because an only voter follows no leader and gives no vote. Such a message
// can only come from another history. Raft would let it overwrite the writes that this member has acknowledged alone.
func (n *node) leadsItself(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgApp, raftpb.MsgSnap, raftpb.MsgVote, raftpb.MsgPreVote:
		return n.log.opts.Witnessed && onlyVoter(n.conf.Load(), n.id)
	}
	return false
}

// tendPair is called when Raft has no Ready. So the Raft log has all that Raft knows.
func (n *node) tendPair(ctx context.Context) error {
	defer n.publishPair()
	if n.pair.entitled && n.pair.contact.lost {
		if err := n.takeOver(ctx); err != nil {
			return err
		}
	}
	// The only voter need not wait for a timeout. A partner that returns with a higher term also makes it a follower.
	if onlyVoter(n.conf.Load(), n.id) && n.state == raft.StateFollower {
		if err := n.rn.Campaign(); err != nil {
			return err
		}
	}
	return n.readyAll(ctx)
}

// takeOver makes this member the only voter. One write takes the next term, makes the partner a learner, and commits all entries. So a
// crash leaves all of that or nothing. Raft has no such step, so it is started anew on the changed Raft log, as after a crash.
func (n *node) takeOver(ctx context.Context) error {
	partner := n.partner()
	entry, err := n.demotion(partner)
	if err != nil {
		return err
	}
	hard := &raftpb.HardState{Term: new(entry.GetTerm()), Vote: new(n.id), Commit: new(entry.GetIndex())}
	if err := n.retryWrite(ctx, func() error { return n.writeRaftLog(hard, []*raftpb.Entry{entry}, true) }); err != nil {
		return err
	}
	n.logger.Warn("this member takes over, and runs without its partner", "partner", fmt.Sprintf("%x", partner), "term", hard.GetTerm())
	n.hard = hard
	n.hardDirty = false
	n.term.Store(hard.GetTerm())
	n.state = raft.StateFollower // the pending appends keep waiting, because they are committed now
	n.setLeader(0, false)
	if err := n.startRaft(recovered{last: entryID{index: n.applied.Load()}, conf: n.conf.Load()}); err != nil {
		return err
	}
	return n.readyAll(ctx)
}

// demotion returns the entry that makes the partner a learner. It is empty if an earlier entry already takes the partner's vote.
func (n *node) demotion(partner uint64) (*raftpb.Entry, error) {
	changes, err := n.unappliedChanges()
	if err != nil {
		return nil, err
	}
	conf := n.conf.Load()
	for _, cc := range changes {
		conf = changed(conf, cc)
	}
	last, _ := n.wal.LastIndex()
	e := &raftpb.Entry{Index: new(last + 1), Term: new(n.rn.BasicStatus().GetTerm() + 1)}
	if isVoter(conf, partner) {
		e.Type = raftpb.EntryConfChange.Enum()
		e.Data, err = proto.Marshal(confChange(raftpb.ConfChangeAddLearnerNode, partner))
	}
	return e, err
}
