package sim

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// Batches in flight
//
// A leader overlaps its batches only if the members are far apart, and if writes arrive within one round trip. The usual clients are too
// slow for that, and fast ones would cost too much. So the faults of this file ask for a short burst of requests, and strike within it.
// The paths count what the servers have really met, whichever fault has caused it.
const (
	pathFlightsLeader   = "in flight: the leader changes"
	pathFlightsPower    = "in flight: the power is cut"
	pathFlightsFull     = "in flight: the disk is full"
	pathFlightsMembers  = "in flight: a change of members is sent"
	pathFlightsAlone    = "in flight: the leader of a pair goes on alone"
	pathFlightsTakeover = "in flight: the partner takes over"
	pathReadRounds      = "in flight: rounds of reads overlap"

	inPair, inChange = ", in a pair", ", during a change of members"
)

func flightPaths() []string {
	all := []string{pathFlightsMembers, pathFlightsAlone, pathFlightsTakeover, pathReadRounds}
	for _, path := range []string{pathFlightsLeader, pathFlightsPower, pathFlightsFull} {
		all = append(all, path, path+inPair, path+inChange)
	}
	return all
}

var (
	newLeaderInFlight = inFlight("new leader in flight", (*world).depose)
	powerCutInFlight  = inFlight("power cut in flight", (*world).cutAnyPower)
	fullDiskInFlight  = inFlight("full disk in flight", (*world).fillRaftDisk)
)

func distant(p *plan) bool { return p.distance > 0 }

// spreadOut puts the plan's distance between the servers. The clients and the bucket stay near.
func (w *world) spreadOut() {
	w.tell("the round trip between members takes %v to %v", w.plan.distance, 2*w.plan.distance)
	for _, n := range w.nodes {
		each(without(w.nodes, n), func(other *node) { w.net.Delay(n.host, other.host, w.plan.distance) })
	}
}

// flights is what a server has sent, and not seen committed. After a crash it stays until the next start.
type flights struct {
	batches atomic.Int64  // only those with entries
	change  atomic.Uint64 // the Raft index of a change of members, or 0
	trap    trap[*node]   // passed at each launch and landing
}

func (n *node) overlaps() bool { return n.flights.batches.Load() > 1 }

// reachInFlight counts a path if the server has several batches in flight.
func (n *node) reachInFlight(path string) {
	if !n.overlaps() {
		return
	}
	n.w.reach(path)
	if n.w.isPair() {
		n.w.reach(path + inPair)
	}
	if n.flights.change.Load() != 0 {
		n.w.reach(path + inChange)
	}
}

// proposedChange returns the index of a change of members that a message has, and that is not committed. It returns 0 if there is none.
func proposedChange(m *raftpb.Message) uint64 {
	for _, e := range m.Entries {
		if e.GetType() != raftpb.EntryNormal && e.GetIndex() > m.GetCommit() {
			return e.GetIndex()
		}
	}
	return 0
}

// followChange is called for each message that the server sends.
func (n *node) followChange(m *raftpb.Message) {
	switch index := proposedChange(m); {
	case index != 0:
		if n.flights.change.Swap(index) != index && n.overlaps() {
			n.w.reach(pathFlightsMembers)
		}
	case m.GetCommit() >= n.flights.change.Load():
		n.flights.change.Store(0)
	}
}

// countFlightPaths is called for each message that the server logs.
func (n *node) countFlightPaths(message, err string) {
	switch {
	case message == leaderChanged:
		n.reachInFlight(pathFlightsLeader)
		n.flights.change.Store(0)
	case strings.Contains(message, unwritable) && strings.Contains(err, "no space left"):
		n.reachInFlight(pathFlightsFull)
	case !strings.Contains(message, goesAlone):
	case n.overlaps():
		n.w.reach(pathFlightsAlone)
	case slices.ContainsFunc(n.w.nodes, (*node).overlaps):
		n.w.reach(pathFlightsTakeover)
	}
}

// burstLength is about two round trips.
func (w *world) burstLength() time.Duration { return 3 * w.plan.distance }

// burst reports false if no clients run.
func (w *world) burst(n *node) bool {
	era := w.era.Load()
	return era != nil && era.Burst(n.index, w.burstLength())
}

// awaitFlights starts a burst, and returns at one of the next launches or landings that leave several batches in flight.
func (w *world) awaitFlights(n *node, most int) {
	tell := func(*node) { w.tell("  %s has %d batches in flight", n, n.flights.batches.Load()) }
	for range 2 { // a new leader must first measure the distance
		if !w.burst(n) || n.flights.trap.spring(1+w.dice.intN(most), w.burstLength(), (*node).overlaps, tell) {
			return
		}
	}
}

// inFlight returns a fault that strikes the leader while it has several batches in flight.
func inFlight(name string, strike func(*world, *node) func()) fault {
	return fault{kind{name, distant}, func(w *world, n *node) func() {
		switch i := slices.IndexFunc(w.nodes, (*node).leads); {
		case n.flights.change.Load() != 0:
			w.awaitFlights(n, 1) // the change takes only one round trip
		case i >= 0:
			n = w.nodes[i]
			w.awaitFlights(n, 8)
			w.dice.sleep(0, w.plan.syncTime/2)
		}
		return strike(w, n)
	}}
}

// depose hands the leadership over, or takes the leader away for about as long as an election takes.
func (w *world) depose(n *node) func() {
	how := pick(w.dice,
		fault{kind{name: "isolation"}, (*world).isolate},
		fault{kind{name: "one-way cut"}, (*world).cutOneWay},
		fault{kind{name: "pause"}, (*world).pause},
		fault{kind{name: "move"}, (*world).moveLeaderOnce},
		fault{kind{name: "stop"}, func(_ *world, n *node) func() { return n.shutDown() }})
	w.tell("  %s of %s", how.name, n)
	end := how.begin(w, n)
	time.Sleep(time.Second + w.dice.upTo(2*time.Second))
	if w.dice.chance(40) {
		w.burst(pick(w.dice, w.members()...)) // there may be two leaders now
	}
	return end
}

func (w *world) moveLeaderOnce(n *node) func() {
	target := pick(w.dice, without(w.nodes, n)...).raftID.Load()
	_, _ = call(pb.NewMaintenanceClient(n.conn).MoveLeader, &pb.MoveLeaderRequest{TargetID: target}) // the target may be down, or no member
	return func() {}
}

// oftenSame returns the given server, or sometimes another.
func (w *world) oftenSame(n *node) *node {
	n = pick(w.dice, n, n, n, pick(w.dice, without(w.nodes, n)...))
	w.tell("  it strikes %s", n)
	return n
}

func (w *world) cutAnyPower(n *node) func() {
	if w.dice.chance(25) {
		w.tell("  it strikes all")
		return w.cutAllPowerNow()
	}
	return w.oftenSame(n).crash(simdisk.PowerCut)
}

// fillRaftDisk also refuses to overwrite. Otherwise the preallocated file of the Raft log would outlast the burst.
func (w *world) fillRaftDisk(n *node) func() {
	n = w.oftenSame(n)
	d := n.drives[len(n.drives)-1]
	n.setFree(d, 0)
	d.copyOnWrite.Store(true)
	time.Sleep(w.burstLength())
	return func() { n.makeRoom(d) }
}

func (w *world) injectInFlight(n *node) {
	w.inject(pick(w.dice, newLeaderInFlight, powerCutInFlight, fullDiskInFlight), n, func() { w.dice.sleep(time.Second, 6*time.Second, 6*time.Second) })
}

// checkFlights strikes a whole cluster. Amid other faults there is often no leader, and a pair cannot fail over.
func (w *world) checkFlights() {
	if w.size.Load() > 1 {
		w.awaitWhole()
		w.injectInFlight(pick(w.dice, w.members()...))
	}
}

// resizeInFlight changes the members amid bursts, and strikes a leader that has just proposed a change. It ends with the old size,
// because a single member overlaps nothing.
func (w *world) resizeInFlight() {
	for _, size := range []int{w.otherSize(), len(w.members())} {
		var faults sync.WaitGroup
		w.awaitWhole()
		each(w.members(), func(n *node) { faults.Go(func() { w.strikeInChange(n) }) })
		w.resizeTo(size)
		faults.Wait()
	}
}

func (w *world) strikeInChange(n *node) {
	// A change is written to the store before it is proposed to Raft. A burst that begins with that write is in flight by then.
	bursts, lastBurst := 0, time.Time{}
	proposes := func(m *raftpb.Message) bool {
		if m.GetType() == raftpb.MsgApp && len(m.Entries) > 0 && bursts < 3 && time.Since(lastBurst) > 2*w.burstLength() {
			bursts++
			lastBurst = time.Now()
			w.burst(n)
		}
		return proposedChange(m) != 0
	}
	if n.sendTrap.spring(pick(w.dice, 1, 1, 3), 10*time.Second, proposes, func(*raftpb.Message) {}) {
		w.tell("%s has proposed a change of members", n)
		w.injectInFlight(n)
	}
}
