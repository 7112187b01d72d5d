package sim

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// These disasters need flags or member IDs that the run's own store may not have. So each strikes a second store beside it.

const promiseNeverWaits = "a store in memory never waits"

// beside builds that store, with a ledger of its own. It starts no server.
func (w *world) beside(suffix string, p *plan) (side *world, remove func()) {
	p.shrink, p.syncTime, p.longestFault = w.plan.shrink, w.plan.syncTime, w.plan.longestFault
	p.flags = slices.Concat(w.plan.flags, p.flags)
	p.faults = rowsNamed(faults, []string{"delay", "broken connections", "pause", "restart", "kill", "power cut", "slow disk"})
	side = w.newWorld(p)
	side.inDisaster.Store(true)
	side.buildMachines(suffix)
	return side, func() {
		for _, n := range side.nodes {
			n.wipe()
			n.conn.Close()
		}
	}
}

// restartInMemory starts a server in memory again and again, beside the backups of its earlier runs.
func (w *world) restartInMemory() {
	s, remove := w.beside("-memory", &plan{
		size: 1, machines: 1, flags: []string{"--datastore=memory:"},
		interval: w.plan.interval, keepFor: w.plan.keepFor, snapshots: w.plan.snapshots, share: w.plan.share,
	})
	defer remove()
	n := s.nodes[0]
	n.enable()
	highest, ahead := s.mark(n), time.Duration(0)
	for i := range time.Duration(6) {
		s.dice.sleep(0, 0, 90*time.Second) // the backup gets the marks, or does not
		release := pick(s.dice, n.shutDown, func() func() { return n.crash(simdisk.PowerCut) })()
		time.Sleep(restartDelay)
		// The wrong clocks are far apart. One that shows the very millisecond of an earlier start would give its revisions.
		offset := pick[time.Duration](s.dice, 0, 0, 1, -1) * (i + 1) * 100 * time.Hour
		n.clock.offset.Store(int64(offset))
		s.tell("%s starts again, and its clock is off by %v", n, offset)
		reconnect := s.cutFromPlace(n)
		release()
		if !within(callTimeout, func() bool { return n.store() != nil }) {
			s.fail(promiseNeverWaits, "%s has not begun a store", n)
		}
		reconnect()
		next := s.mark(n) // the ledger checks it, whatever the clock says
		if offset >= ahead {
			if next.revision <= highest.revision {
				s.fail(promiseRaise, "%s has revision %d, but clients have seen %d", next.key, next.revision, highest.revision)
			}
			s.checkCompacted(n, highest)
			highest, ahead = next, offset
		}
	}
}

// foundAgain starts founders without their data, while the only member with data is down. Nothing shows its store until it returns.
func (w *world) foundAgain() {
	s, remove := w.beside("-again", &plan{size: pick(w.dice, 1, 3, 3), machines: 3, walDir: w.plan.walDir, seams: w.plan.seams})
	defer remove()
	grown, earlier := s.plan.size == 1, s.nodes[2]
	founders := s.nodes[:2]
	s.enableAll(s.members())
	if s.growToThree(); grown { // as under kubeadm, the flags of the first member name no other
		founders = s.nodes[:1]
		founders[0].setFlags("--initial-cluster=" + peerList(founders))
	}
	// Either history may be the longer one.
	markSome := func(nodes []*node) (last mark) {
		for range pick(s.dice, 1, 15) {
			last = s.mark(nodes...)
		}
		return last
	}
	kept := markSome(s.nodes)
	s.await("the client URLs of "+earlier.name, func() error { // until then its calls prove nothing
		list, err := call(pb.NewClusterClient(earlier.conn).MemberList, &pb.MemberListRequest{Linearizable: true})
		if slices.ContainsFunc(list.GetMembers(), func(m *pb.Member) bool { return len(m.ClientURLs) == 0 }) {
			return fmt.Errorf("it lists %v", list.Members)
		}
		return err
	})
	// After a power cut it might not know that its last entries were committed, and Raft would let the founders replace those.
	release := earlier.shutDown()
	earlier.disable()
	release()
	each(s.nodes[:2], (*node).wipe)

	s.ledger.suspended.Store(true) // the founders cannot know of any revision
	s.amidFaults(func() { s.enableAll(founders) })
	mistaken := markSome(founders)
	s.ledger.suspended.Store(false)

	s.tell("%s returns", earlier)
	each(s.nodes, func(n *node) { n.damaged.Store(true) }) // any member may exit when it meets the other history
	s.amidFaults(earlier.enable)
	err := s.eventually(writeBound, func() error {
		for _, n := range founders {
			if _, err := s.tryContents(n); err == nil {
				return fmt.Errorf("%s still serves its own store, although %s calls it", n, earlier)
			}
		}
		return nil
	})
	if err != nil {
		s.fail(promiseNoEmptyStore, "%v", err)
	}
	time.Sleep(writeBound)
	earlier.disable()
	each(founders, (*node).disable)
	s.enableAll(founders)
	time.Sleep(writeBound)
	s.checkSilent(founders, "a member of an earlier store has called it")

	each(founders, (*node).wipe)
	earlier.enable()
	s.forceNewCluster(&loss{survivor: earlier, lost: s.nodes[:2], kept: kept, last: kept})
	s.checkKept(promiseDurable, kept)
	if s.contents(earlier).has(mistaken) {
		s.fail(promiseOneHistory, "%s has %s of the founders", earlier, mistaken.key)
	}
	s.checkWentBack(mistaken, earlier)
}
