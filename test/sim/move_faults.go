package sim

import (
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// linkFaults strike between the two stores of a move.
var linkFaults = []fault{
	{kind{"cut between the stores", always}, func(w *world, _ *node) func() { return w.across(w.nodes, w.cutNodes) }},
	{kind{"cut from the other store", always}, func(w *world, n *node) func() { return w.across([]*node{n}, w.cutNodes) }},
	{kind{"one-way cut between the stores", always}, func(w *world, _ *node) func() {
		return w.across(w.nodes, func(n, other *node) func() { return w.net.Cut(n.host, other.host) })
	}},
	{kind{"delay between the stores", always}, func(w *world, _ *node) func() {
		return w.across(w.nodes, func(n, other *node) func() { return w.net.Delay(n.host, other.host, w.dice.upTo(time.Second)) })
	}},
	{kind{"broken connections between the stores", always}, func(w *world, _ *node) func() { return w.sever() }},
}

// across begins a fault on each link from the nodes to the other store.
func (w *world) across(nodes []*node, begin func(n, other *node) (end func())) (end func()) {
	var e ends
	for _, n := range nodes {
		each(w.neighbour.nodes, func(other *node) { e = append(e, begin(n, other)) })
	}
	return e.all
}

func (w *world) cutNodes(a, b *node) func() { return w.cut(a.host, b.host) }

// sever cuts the stores apart. Unlike a cut, it loses what is on its way.
func (w *world) sever() (end func()) {
	return w.across(w.nodes, func(n, other *node) func() {
		heal := w.cutNodes(n, other)
		return func() {
			w.net.Reset(n.host, other.host)
			heal()
		}
	})
}

// crashAll is like cutAllPowerNow, but the servers return together.
func (w *world) crashAll() (end func()) {
	var e ends
	each(w.nodes, func(n *node) { e = append(e, n.crash(simdisk.PowerCut)) })
	return e.all
}

// A step is a moment of a move. The simulator reads it from the servers' memory, because a request would take too long.
type step struct {
	name    string
	reached func(*move) bool
}

func (s step) path() string { return "move: a fault " + s.name }

var (
	inCopy       = step{"in a copy", func(m *move) bool { return m.has(mvcc.Copying) }}
	inHalfCopy   = step{"in the middle of a second copy", (*move).hasHalfCopy}
	atCall       = step{"at the call of Cutover", func(*move) bool { return true }}
	atCutting    = step{"in the phase cutting", func(m *move) bool { return m.has(mvcc.Cutting) }}
	atFence      = step{"at the fence", func(m *move) bool { return m.has(mvcc.Cutting) && len(m.source.fences()) > 0 }}
	atOwner      = step{"at the record of the owner", (*move).isOwner}
	cutoverSteps = []step{atCall, atCutting, atFence, atOwner}
)

// indexes returns the state of each server that runs.
func (w *world) indexes() (all []*mvcc.Index) {
	for _, n := range w.nodes {
		if s := n.store(); s != nil {
			all = append(all, s.Data.Index())
		}
	}
	return all
}

// has reports whether a server of the standby has the phase.
func (m *move) has(phase mvcc.Phase) bool {
	return slices.ContainsFunc(m.standby.indexes(), func(ix *mvcc.Index) bool { return ix.Standby().Phase == phase })
}

func (m *move) isOwner() bool { return m.has(mvcc.Owner) }

func (m *move) hasHalfCopy() bool {
	return slices.ContainsFunc(m.standby.indexes(), func(ix *mvcc.Index) bool { return 0 < ix.Standby().Whole && ix.Standby().Whole < ix.Rev })
}

// fences returns the marks that any server has.
func (w *world) fences() (marks []uint64) {
	for _, ix := range w.indexes() {
		for _, a := range ix.Alarms() {
			if mvcc.IsFence(a.Member) {
				marks = append(marks, a.Member)
			}
		}
	}
	return marks
}

// awaitStep reports whether the step comes within a few seconds.
func (m *move) awaitStep(s step) bool {
	for began := time.Now(); !s.reached(m); time.Sleep(time.Millisecond) {
		if time.Since(began) > callTimeout {
			return false
		}
	}
	m.tell("now: a fault %s", s.name)
	m.reach(s.path())
	return true
}

// stepTime is about how long one write takes at each store together.
func (m *move) stepTime() time.Duration {
	return m.source.plan.syncTime + m.standby.plan.syncTime + m.source.plan.distance + m.standby.plan.distance
}

// strike injects a fault that begins at once, mostly into a leader.
func (m *move) strike(meanwhile func()) {
	w := pick(m.dice, m.standby, m.standby, m.source)
	crashAll := fault{kind{name: "power cut of all"}, func(w *world, _ *node) func() { return w.crashAll() }}
	stall := fault{kind{name: "stalled disk"}, (*world).stallDisk}
	f := pick(m.dice, suddenPowerCut, suddenKill, crashAll, stall, pick(m.dice, blows()...), pick(m.dice, linkFaults...))
	w.inject(f, pick(m.dice, w.leader(), w.oftenLeader(w.nodes)), meanwhile)
}

// disturbCopy often strikes within the copy that is about to begin.
func (m *move) disturbCopy(s step) {
	if m.dice.chance(50) && m.awaitStep(s) {
		m.dice.sleep(0, m.stepTime(), 4*m.stepTime())
		m.strike(func() { m.dice.sleep(0, 2*time.Second) })
	}
}

// A mishap makes one attempt at a cutover under a fault. It returns when both have ended.
type mishap func(*move)

// The likeliest is listed several times.
var mishaps = []mishap{
	(*move).strikeAtStep, (*move).strikeAtStep, (*move).strikeAtStep, (*move).strikeAtStep,
	(*move).hideCutover, (*move).breakWatch, (*move).delayFence, (*move).stretchAttempt,
}

// attemptAnd makes an attempt, and calls f at a step of it. The function that f gets waits for the end of the call.
func (m *move) attemptAnd(s step, f func(awaitCall func())) {
	var call sync.WaitGroup
	defer call.Wait()
	call.Go(func() { _ = m.attempt() }) // the caller asks for the phase
	if m.awaitStep(s) {
		f(call.Wait)
	}
}

func (m *move) strikeAtStep() {
	m.attemptAnd(pick(m.dice, atCall, atCutting, atCutting, atFence, atFence, atFence, atOwner), func(func()) {
		m.dice.sleep(0, m.stepTime(), 3*m.stepTime())
		m.strike(func() { m.dice.sleep(200*time.Millisecond, 3*time.Second) })
	})
}

// hideCutover cuts a member of the standby off from the others. It still reaches its clients and the source.
func (m *move) hideCutover() {
	w := m.standby
	if single(w.plan) {
		m.strikeAtStep()
		return
	}
	m.attemptAnd(pick(m.dice, atCall, atCutting, atFence), func(awaitCall func()) {
		w.inject(fault{kind{name: "isolation"}, (*world).isolate}, pick(m.dice, without(w.nodes, w.leader())...), func() {
			awaitCall()
			w.hurry(2 * time.Second)
			time.Sleep(2 * time.Second)
		})
	})
}

// breakWatch lets an attempt go on with a copy that is behind. While the standby syncs the record of the attempt, its connections break
// and the source takes a write. A moment later the reset would fail the request for the fence. Only the stacks show that moment.
func (m *move) breakWatch() {
	recordsAttempt := func(op disk.Op) bool {
		var stacks strings.Builder
		return op.Kind == disk.Sync && pprof.Lookup("goroutine").WriteTo(&stacks, 1) == nil && strings.Contains(stacks.String(), "(*Standby).swap")
	}
	m.attemptAnd(atCall, func(func()) {
		defer m.standby.disturb()()
		m.standby.leader().diskTrap.spring(1, time.Second, recordsAttempt, func(disk.Op) {
			m.tell("the connections between the stores break")
			m.reach(pathBrokenWatch)
			for _, n := range m.standby.nodes {
				each(m.source.nodes, func(other *node) { m.net.Reset(n.host, other.host) })
			}
			_ = m.writeToSource(m.source.leader()) // any outcome is checked
		})
	})
}

// delayFence holds the request for the fence up until the attempt is over: in the network, or at the source's disks.
func (m *move) delayFence() {
	m.attemptAnd(atCutting, func(awaitCall func()) {
		var e ends
		defer m.source.disturb()()
		if m.dice.chance(30) {
			m.tell("the source hears nothing of the standby")
			e = append(e, m.standby.across(m.standby.nodes, func(n, other *node) func() { return m.net.Cut(n.host, other.host) }))
		} else {
			m.tell("the disks of the source stall")
			each(m.source.nodes, func(n *node) { e = append(e, n.stallAll()) })
		}
		awaitCall()
		m.dice.sleep(0, 2*time.Second)
		early := len(m.source.fences()) > 0
		e.all()
		for began := time.Now(); !early && !m.has(mvcc.Cutting) && time.Since(began) < time.Second; time.Sleep(time.Millisecond) {
			if len(m.source.fences()) > 0 {
				m.reach(pathLateFence)
				return
			}
		}
	})
}

// repeatFence makes an attempt fail, and sends its fence again once that is lifted. It stands for a request that a proxy has held.
func (m *move) repeatFence() {
	var marks []uint64
	m.attemptAnd(atFence, func(awaitCall func()) {
		marks = m.source.fences()
		m.standby.inject(linkFaults[0], m.standby.leader(), awaitCall)
	})
	if m.checkSourceResumes(); len(marks) == 0 || m.isOwner() {
		return
	}
	m.tell("the fence %x lands again", marks[0])
	m.standby.hurry(time.Second)
	m.source.await("a late fence", func() error {
		_, err := call(pb.NewMaintenanceClient(m.source.leader().conn).Alarm,
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: marks[0]})
		return err
	})
	m.reach(pathLateFence)
	m.checkSourceResumes()
}

// stretchAttempt leaves the faults to the seams.
func (m *move) stretchAttempt() {
	defer m.standby.lieInAmbush(2)()
	_ = m.attempt() // the caller asks for the phase
}
