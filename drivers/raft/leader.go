package raft

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// Leader returns the leader's ID, the term, and whether this member is the leader. The ID is 0 before Start and while no leader is
// known. The channel is closed when any of these values changes, and when a disk failure or a stall (see Halted) begins or ends.
func (l *Log) Leader() (leader, term uint64, leading bool, changed <-chan struct{}) {
	started := l.started.Next() // subscribe before loading l.node, so that a concurrent Start is not missed
	n := l.node.Load()
	if n == nil {
		return 0, 0, false, started
	}
	changed = n.changed.Next()
	return n.leader.Load(), n.term.Load(), n.leading.Load(), changed
}

// Transfer moves the leadership to the given voter, and waits until that voter leads. If ctx ends or an election timeout passes first,
// Transfer returns drivers.ErrNoQuorum. To have the voter chosen automatically, use Resign or RotateLeadership.
func (l *Log) Transfer(ctx context.Context, to uint64) error {
	n := l.node.Load()
	if n == nil {
		return drivers.ErrNotLeader
	}
	ctx, cancel := context.WithTimeout(ctx, l.opts.ElectionTimeout+l.opts.HeartbeatInterval)
	defer cancel()
	begin := func() {
		if ctx.Err() == nil { // otherwise the caller may have chosen another voter
			n.rn.TransferLeader(to)
		}
	}
	if err := n.do(ctx, begin); err != nil && ctx.Err() == nil {
		return err
	}
	for {
		leader, _, _, changed := l.Leader()
		if leader == to {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("hand over the leadership: %w", drivers.ErrNoQuorum)
		case <-n.done:
			return n.ended()
		}
	}
}

// Resign transfers the leadership to the most up-to-date voter that the callback accepts. Active voters are preferred. Unlike
// RotateLeadership, Resign tries only one voter. Resign does nothing on a follower, or if the callback accepts no voter.
func (l *Log) Resign(ctx context.Context, fit func(id uint64) bool) error {
	s, err := l.Status(ctx)
	if err != nil || s.ID == 0 || s.Leader != s.ID {
		return err
	}
	var to uint64
	for _, m := range s.Members {
		if m.ID == s.ID || m.Learner || !fit(m.ID) {
			continue
		}
		p, best := s.Progress[m.ID], s.Progress[to]
		if to == 0 || p.Active && !best.Active || p.Active == best.Active && p.Match > best.Match {
			to = m.ID
		}
	}
	if to == 0 {
		return nil
	}
	return l.Transfer(ctx, to)
}

// RotateLeadership transfers the leadership to the next voter in ID order. It skips voters that the callback rejects. If a transfer times
// out, the following voter is tried. On a follower nothing happens. Use this method for a problem that other members may share, such as a
// full disk. Repeated calls make every voter the leader in turn, whereas repeated calls of Resign could alternate between two voters.
func (l *Log) RotateLeadership(ctx context.Context, fit func(id uint64) bool) error {
	s, err := l.Status(ctx)
	if err != nil || s.ID == 0 || s.Leader != s.ID {
		return err
	}
	for _, id := range ring(s) {
		if !fit(id) {
			continue
		}
		if err = l.Transfer(ctx, id); !errors.Is(err, drivers.ErrNoQuorum) || ctx.Err() != nil {
			return err
		}
	}
	return err
}

// ring returns the other voters in cyclic ID order, starting after this member. It omits voters that need a copy of the database,
// because they cannot lead.
func ring(s Status) []uint64 {
	var after, before []uint64
	for _, m := range s.Members {
		switch {
		case m.ID == s.ID || m.Learner || s.Progress[m.ID].Copying:
		case m.ID > s.ID:
			after = append(after, m.ID)
		default:
			before = append(before, m.ID)
		}
	}
	return append(after, before...)
}

// The code below starts an election early: if the leader's process has ended (CLUSTER.md, "A leader that has ended"), or if nobody else can win.

const (
	// refusalTicks is how long a refused connection counts. The network dials several times within it at first.
	refusalTicks = 8
	// missedTicks is the fewest ticks of silence that span a whole heartbeat interval.
	missedTicks = 2
)

// Refused tells the log that nothing listens at a member's address.
func (l *Log) Refused(id uint64) {
	if n := l.node.Load(); n != nil {
		n.post(func() { n.refused[id] = refusalTicks })
	}
}

// lastLeader is the sender and the term of the newest heartbeat or entries.
type lastLeader struct{ id, term uint64 }

// campaignEarly is called at each tick. It asks only for pre-votes, which a member that still hears the leader does not give.
func (n *node) campaignEarly() {
	ended := n.refused[n.led.id] > 0 && n.unled >= missedTicks && n.led.term == n.rn.BasicStatus().GetTerm()
	if ended && n.log.opts.PreVote && n.abstaining == 0 && n.state != raft.StateLeader && isVoter(n.conf.Load(), n.id) {
		_ = n.rn.Campaign() // fails only for messages of other members
	}
	for id := range n.refused {
		if n.refused[id]--; n.refused[id] == 0 {
			delete(n.refused, id)
		}
	}
}

// campaignAfterRefusal is called after Raft has handled a request for a vote. If one of two voters refuses the other for its older log,
// only the first can lead. Without pre-votes each such request restarts its timer, so it might wait for many election timeouts.
func (n *node) campaignAfterRefusal(m *raftpb.Message) {
	s := n.rn.BasicStatus()
	if m.GetFrom() == n.partner() && s.GetTerm() == m.GetTerm() && s.GetVote() == raft.None && s.Lead == raft.None {
		_ = n.rn.Campaign() // fails only for messages of other members
	}
}
