package sim

import (
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simbucket"
	"github.com/keelson-io/keelson/test/sim/simdisk"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// A fault destroys no synced data. So any number of them may strike at any moment, and all promises still hold.
type fault struct {
	kind
	begin func(*world, *node) (end func())
}

const (
	startInFuture = "start in the future"
	clockJump     = "clock jump"
	flakyBucket   = "flaky bucket"
)

var faults = slices.Concat([]fault{
	{kind{"isolation", clustered}, (*world).isolate},
	{kind{"one-way cut", clustered}, (*world).cutOneWay},
	{kind{"partition", redundant}, (*world).partition},
	{kind{"cut link", clustered}, (*world).cutLink},
	{kind{"delay", always}, (*world).delay},
	{kind{"broken connections", always}, (*world).breakConnections},
	{kind{"bad look-ups", clustered}, (*world).spoilDNS},
	{kind{"pause", always}, (*world).pause},
	{kind{"leader sleeps through an election", clustered}, (*world).deposeInSleep},
	silentLeader,
	interruptedStop,
	newLeaderInFlight,
	powerCutInFlight,
	fullDiskInFlight,
	{kind{"restart", always}, func(_ *world, n *node) func() { return n.shutDown() }},
	{kind{"kill", always}, (*world).kill},
	{kind{"power cut", always}, (*world).cutPower},
	{kind{"power cut of all", always}, (*world).cutAllPower},
	{kind{"stalled disk", always}, (*world).stallDisk},
	{kind{"power cut in a stall", always}, (*world).cutPowerInStall},
	{kind{"starved process", always}, (*world).starve},
	{kind{"slow disk", always}, (*world).slowDisk},
	{kind{"I/O errors", always}, (*world).failDisk},
	{kind{"failing reads", always}, (*world).failReads},
	{kind{"full disk", always}, (*world).fillDisk},
	{kind{clockJump, always}, (*world).jumpClock},
	{kind{startInFuture, always}, (*world).startInFuture},
	{kind{flakyBucket, usesBucket}, (*world).spoilBucket},
	{kind{emptiedWitness, witnessed}, (*world).emptyWitness},
	{kind{"cut from the bucket", usesBucket}, (*world).cutFromPlace},
}, shareFaults, databaseFaults)

// ends collects the ends of a fault's parts.
type ends []func()

func (e ends) all() {
	for _, end := range e {
		end()
	}
}

func (w *world) cut(a, b *simnet.Host) func() { return ends{w.net.Cut(a, b), w.net.Cut(b, a)}.all }

// separate cuts some servers off from the others, and from the database. The clients still reach all.
func (w *world) separate(side ...*node) func() {
	var e ends
	for _, n := range side {
		if w.plan.shared {
			e = append(e, w.cut(n.host, w.net.Host(databaseHost)))
		}
		for _, other := range without(w.nodes, side...) {
			e = append(e, w.cut(n.host, other.host))
		}
	}
	return e.all
}

func (w *world) isolate(n *node) func() { return w.separate(n) }

func (w *world) partition(n *node) func() {
	other := pick(w.dice, without(w.nodes, n)...)
	w.tell("  %s is on its side", other)
	return w.separate(n, other)
}

func (w *world) cutLink(n *node) func() {
	other := pick(w.dice, without(w.nodes, n)...)
	w.tell("  to %s", other)
	return w.cut(n.host, other.host)
}

func (w *world) cutOneWay(n *node) func() {
	var e ends
	state := pick(w.dice, "deaf", "mute")
	w.tell("  it is %s", state)
	for _, other := range without(w.nodes, n) {
		from, to := n.host, other.host
		if state == "deaf" {
			from, to = to, from
		}
		e = append(e, w.net.Cut(from, to))
	}
	return e.all
}

// partners returns all hosts that a server talks to.
func (w *world) partners(n *node) []*simnet.Host {
	hosts := []*simnet.Host{w.net.Host(clientHost), w.net.Host(bucketHost)}
	if w.plan.shared {
		return append(hosts, w.net.Host(databaseHost), w.net.Host(databaseHost))
	}
	for _, other := range without(w.nodes, n) {
		hosts = append(hosts, other.host)
	}
	return hosts
}

func (w *world) delay(n *node) func() {
	var e ends
	most := pick(w.dice, 50*time.Millisecond, 500*time.Millisecond, 2*time.Second)
	w.tell("  up to %v", most)
	for _, h := range w.partners(n) {
		if w.dice.chance(70) {
			e = append(e, w.net.Delay(n.host, h, w.dice.upTo(most)), w.net.Delay(h, n.host, w.dice.upTo(most)))
		}
	}
	return e.all
}

func (w *world) breakConnections(n *node) func() {
	return background(func() {
		h := pick(w.dice, w.partners(n)...)
		// A short cut first, so that there is something on its way to lose.
		defer w.net.Cut(n.host, h)()
		w.dice.sleep(300 * time.Millisecond)
		w.net.Reset(n.host, h)
	}, time.Second)
}

func (w *world) spoilDNS(n *node) func() {
	other, wrong := pick(w.dice, without(w.nodes, n)...), pick(w.dice, w.nodes...)
	switch slow := w.dice.upTo(6 * time.Second); w.dice.intN(3) {
	case 0:
		w.tell("  they take %v", slow)
		n.host.SetDNS(simnet.DNS{Delay: slow})
	case 1:
		w.tell("  they fail")
		n.host.SetDNS(simnet.DNS{Fails: true})
	default:
		w.tell("  %s has the address of %s", other, wrong)
		n.host.SetDNS(simnet.DNS{Stale: map[string]*simnet.Host{other.name: wrong.host}})
	}
	w.net.Reset(n.host, other.host) // only a new connection looks a name up
	return func() { n.host.SetDNS(simnet.DNS{}) }
}

func (w *world) pause(n *node) func() {
	var e ends
	if l := n.running(); l != nil {
		e = ends{l.net.Pause(), l.pause.shut()}
	}
	return func() {
		// A process that wakes up may hear its clients before its peers.
		defer w.isolate(n)()
		e.all()
		w.dice.sleep(0, 100*time.Millisecond)
	}
}

// deposeInSleep pauses the leader while the clients are busy. It wakes up with their requests, and knows nothing of its successor.
func (w *world) deposeInSleep(n *node) func() {
	if i := slices.IndexFunc(w.nodes, (*node).leads); i >= 0 {
		n = w.nodes[i]
	}
	w.tell("  %s sleeps", n)
	wake := w.pause(n)
	time.Sleep(2 * time.Second)
	w.hurry(2 * time.Second)
	w.dice.sleep(8 * time.Second)
	defer wake()
	return w.isolate(n)
}

func (w *world) kill(n *node) (end func()) {
	w.withinWrite(n, func() { end = n.crash(simdisk.Kill) })
	return end
}

func (w *world) cutPower(n *node) (end func()) {
	w.withinWrite(n, func() { end = n.crash(simdisk.PowerCut) })
	return end
}

func (w *world) cutAllPower(n *node) (end func()) {
	w.withinWrite(n, func() { end = w.cutAllPowerNow() })
	return end
}

func (w *world) cutAllPowerNow() func() {
	var e ends
	for _, n := range w.nodes {
		e = append(e, n.crash(simdisk.PowerCut))
	}
	w.cutPowerOfShare()
	return func() {
		for _, release := range shuffled(w.dice, e) {
			w.dice.sleep(0, 6*time.Second)
			release()
		}
	}
}

// withinWrite calls strike once, and mostly within an operation of the node's disk. Appends to the Raft log are so common that it often
// waits for other work.
func (w *world) withinWrite(n *node, strike func()) {
	steps := 1 + w.dice.intN(pick(w.dice, 3, 12))
	patience := pick(w.dice, 0, 2*time.Second, 30*time.Second)
	isAppend := func(op disk.Op) bool { return filepath.Ext(op.Path) == ".seg" }
	counts := func(op disk.Op) bool { return !isAppend(op) || patience <= 2*time.Second }
	sprung := n.diskTrap.spring(steps, patience, counts, func(op disk.Op) {
		w.tell("  it strikes %s in a %v of %s", n, op.Kind, filepath.Base(op.Path))
		if isAppend(op) {
			w.reach(pathCrashInAppend)
		} else {
			w.reach(pathCrashInOtherWrite)
		}
		strike()
	})
	if !sprung {
		w.tell("  it strikes %s now", n)
		strike()
	}
}

func (w *world) stallDisk(n *node) func() { return n.anyDrive().stall.shut() }

// cutPowerInStall stalls the disk, and then cuts the power. A server that answers before its sync loses that write.
func (w *world) cutPowerInStall(n *node) func() {
	defer n.anyDrive().stall.shut()()
	w.hurry(time.Second)
	w.dice.sleep(time.Second)
	return n.crash(simdisk.PowerCut)
}

// starve makes each read of the log slow. So writes, compactions and copies happen in the middle of one.
func (w *world) starve(n *node) func() {
	more := int64(pick(w.dice, 30*time.Millisecond, 300*time.Millisecond))
	n.starved.Add(more)
	if w.dice.chance(50) {
		w.tell("  it begins with empty caches")
		n.crash(simdisk.Kill)()
	}
	w.hurry(6 * time.Second)
	return func() { n.starved.Add(-more) }
}

func (w *world) slowDisk(n *node) func() {
	more := int64(w.dice.upTo(1500 * time.Millisecond))
	d := n.anyDrive()
	d.slow.Add(more)
	return func() { d.slow.Add(-more) }
}

// failDisk ends with a reboot. After a failed sync the page cache has data that the disk lacks.
func (w *world) failDisk(n *node) func() {
	d := n.anyDrive()
	d.failing.Add(1)
	return func() {
		defer n.crash(simdisk.PowerCut)()
		d.failing.Add(-1)
	}
}

func (w *world) failReads(n *node) func() {
	d, percent := n.anyDrive(), pick[int64](w.dice, 20, 100)
	w.tell("  %d %% of them", percent)
	d.unreadable.Add(percent)
	return func() { d.unreadable.Add(-percent) }
}

func (w *world) fillDisk(n *node) func() {
	d := n.anyDrive()
	n.setFree(d, pick[int64](w.dice, 0, 0, 5000, 100_000))
	if w.dice.chance(50) {
		w.tell("  overwriting needs room too, as on btrfs")
		d.copyOnWrite.Store(true)
	}
	return func() { n.makeRoom(d) }
}

func (n *node) makeRoom(d *drive) {
	d.copyOnWrite.Store(false)
	n.setFree(d, simdisk.Plenty)
}

func (w *world) jumpClock(n *node) func() {
	by := w.dice.upTo(pick(w.dice, 3*time.Second, time.Hour, 1000*time.Hour)) * pick[time.Duration](w.dice, -1, 1)
	w.tell("  by %v", by.Round(time.Millisecond))
	n.clock.offset.Add(int64(by))
	return func() { n.clock.offset.Add(-int64(by)) }
}

// startInFuture restarts all servers with clocks that are far ahead, as after a wrong answer of their time server.
func (w *world) startInFuture(*node) func() {
	by := int64(100*time.Hour + w.dice.upTo(1000*time.Hour))
	for _, n := range w.nodes {
		defer n.crash(simdisk.Kill)()
		n.clock.offset.Add(by)
	}
	return func() { each(w.nodes, func(n *node) { n.clock.offset.Add(-by) }) }
}

// bucketTrouble makes some requests of some kinds fail.
type bucketTrouble struct {
	kinds   []simbucket.Kind
	fault   simbucket.Fault
	percent int
}

func (w *world) spoilBucket(*node) func() {
	t := &bucketTrouble{
		kinds:   shuffled(w.dice, simbucket.Kinds)[w.dice.intN(len(simbucket.Kinds)):],
		fault:   pick(w.dice, simbucket.Faults...),
		percent: pick(w.dice, 30, 70, 100),
	}
	w.tell("  %s, for %d %% of %v", t.fault, t.percent, t.kinds)
	w.bucketTrouble.Store(t)
	return func() {
		w.dice.sleep(0, time.Minute, 4*time.Minute) // merges and listings are rare
		w.bucketTrouble.CompareAndSwap(t, nil)
	}
}
