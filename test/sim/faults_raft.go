package sim

import (
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// These faults cut a conversation of Raft short after one of its steps, whichever seams the plan has.
var (
	silentLeader    = fault{kind{"leader falls silent", clustered}, (*world).silenceLeader}
	interruptedStop = fault{kind{"interrupted stop", always}, (*world).interruptStop}
)

// withinSend calls strike once, and mostly when the node has just queued one of its next few messages. That has not left yet.
func (w *world) withinSend(n *node, most int, strike func()) {
	routine := []raftpb.MessageType{raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgReadIndex, raftpb.MsgReadIndexResp}
	counts := func(m *raftpb.Message) bool { return !slices.Contains(routine, m.GetType()) }
	sprung := n.sendTrap.spring(1+w.dice.intN(most), 3*time.Second, counts, func(m *raftpb.Message) {
		w.tell("  it strikes %s in a %v", n, m.GetType())
		strike()
	})
	if !sprung {
		strike()
	}
}

// silenceLeader cuts the leader off amid writes. It may have answered one whose commit the others never learn from it.
func (w *world) silenceLeader(n *node) (end func()) {
	if i := slices.IndexFunc(w.nodes, (*node).leads); i >= 0 {
		n = w.nodes[i]
	}
	w.hurry(4 * time.Second)
	w.withinSend(n, 12, func() { end = w.isolate(n) })
	// Unequal disks spread the steps of the election out.
	defer w.slowDisk(pick(w.dice, without(w.nodes, n)...))()
	time.Sleep(3 * time.Second)
	return end
}

// interruptStop cuts the power in the middle of a hand-over. The server returns at once, but does not reach the others.
func (w *world) interruptStop(n *node) func() {
	var e ends
	others := without(w.nodes, n)
	if w.plan.witness && w.dice.chance(60) {
		w.tell("  %v do not reach the witness", others)
		each(others, func(other *node) { e = append(e, w.cutFromPlace(other)) })
	}
	if l := n.running(); l != nil {
		l.stop()
	}
	w.withinSend(n, pick(w.dice, 1, 3, 8), func() { each(others, func(other *node) { e = append(e, w.net.Cut(other.host, n.host)) }) })
	w.dice.sleep(50 * time.Millisecond)
	n.crash(simdisk.PowerCut)()
	if w.isPair() {
		time.Sleep(4 * time.Second) // a member that has just started waits long for its partner
	}
	w.hurry(2 * time.Second)
	time.Sleep(2 * time.Second)
	return e.all
}

// interruptChange cuts a leader's power when it has just told another member that a change of members is committed.
// The leader's disk takes no write after that message.
func (w *world) interruptChange(n *node) {
	defer w.disturb()()
	var proposed, told uint64 // the indexes of changes; only the Raft loop sends
	tellsOfChange := func(m *raftpb.Message) bool {
		for _, e := range m.Entries {
			if e.GetType() != raftpb.EntryNormal {
				proposed = e.GetIndex()
			}
		}
		if proposed <= told || m.GetCommit() < proposed {
			return false
		}
		told = proposed
		return true
	}
	var resume func()
	if n.sendTrap.spring(1+w.dice.intN(2), 10*time.Second, tellsOfChange, func(*raftpb.Message) { resume = n.stallAll() }) {
		w.tell("%s has told of a change of members", n)
		time.Sleep(200 * time.Millisecond)
		w.inject(suddenPowerCut, n, resume)
	}
}
