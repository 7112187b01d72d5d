package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// This file has what only two members with a witness need. Their witness is in the place of the backups, and shares its faults.

const (
	manyFailovers  = "many failovers"
	emptiedWitness = "emptied witness"
	// goesAlone is logged once in each failover, but not after a planned stop.
	goesAlone = "this member takes over, and runs without its partner"

	promiseFailover = "the partner takes over within three seconds"
	pathFailover    = "check: the partner takes over in time"
	// failoverBound has a little time for the witness.
	failoverBound = 3200 * time.Millisecond
)

func witnessed(p *plan) bool { return p.witness }

// side returns a server's view of its pair. It is zero while the server is down.
func (n *node) side() (s raft.PairState) {
	if store := n.store(); store != nil {
		s, _ = store.Group.(*cluster.Cluster).Log().Pair().State()
	}
	return s
}

// hasCalled returns nil if the partner has accepted a connection of this member. Until then the partner cannot know that this one runs.
func (n *node) hasCalled(partner *node) error {
	if from, to := n.store(), partner.store(); from != nil && to != nil {
		if !from.Group.(*cluster.Cluster).ActiveSince(to.Group.(*cluster.Cluster).Self().Member).IsZero() {
			return nil
		}
	}
	return fmt.Errorf("%s has not called %s", n, partner)
}

func (w *world) isPair() bool { return w.plan.witness && w.size.Load() == 2 }

// hasPact returns nil if either member could take over.
func (w *world) hasPact() error {
	a, b := w.nodes[0].side(), w.nodes[1].side()
	if !a.MayClaim() || !b.MayClaim() || a.Pact.ID != b.Pact.ID || a.Pact.Token+b.Pact.Token != "" {
		return fmt.Errorf("the pair has no open pact: %+v and %+v", a, b)
	}
	if !w.hasRecord(a.Pact.ID, 1) {
		return fmt.Errorf("the witness lacks the pact %s", a.Pact.ID)
	}
	return nil
}

func (w *world) hasRecord(pact string, number int) bool {
	suffix := fmt.Sprint(pact, "/", number)
	return slices.ContainsFunc(w.placeNames(), func(name string) bool { return strings.HasSuffix(name, suffix) })
}

// witnessRecords returns the names of the records of all pacts.
func (w *world) witnessRecords() []string {
	if !w.plan.witness {
		return nil
	}
	isOther := func(name string) bool {
		return !strings.HasPrefix(name, "witness-v1/") || strings.Count(name, "/") != 3
	}
	return slices.DeleteFunc(w.placeNames(), isOther)
}

// isOpen reports whether a pact could still be won.
func (w *world) isOpen(pact string) bool { return w.hasRecord(pact, 1) && !w.hasRecord(pact, 2) }

// image is a snapshot of a member's disks. In a pair it has the pact of its time.
type image struct{ dir, pact string }

func (w *world) takeImage(n *node) image {
	if w.isPair() {
		return image{n.image(), n.side().Pact.ID}
	}
	return image{dir: n.image()}
}

// putBack inserts an image, unless its pact could still be won.
func (w *world) putBack(old image, insert func(dir string)) {
	if !w.excused(unclaimedPact, old.pact != "" && w.isOpen(old.pact)) {
		w.tell("  the image is put back")
		insert(old.dir)
	}
}

// pairUp makes the cluster a whole pair, and returns its members in any order.
func (w *world) pairUp() (n, partner *node) {
	if !w.isPair() {
		w.resizeTo(2)
	}
	w.await("a pact", w.hasPact)
	both := shuffled(w.dice, w.members())
	return both[0], both[1]
}

// emptyWitness removes the records, the oldest of each pact first.
func (w *world) emptyWitness(*node) func() {
	for _, name := range w.placeNames() {
		if strings.HasPrefix(name, "witness-v1/") {
			w.must(w.removeObject(name))
		}
	}
	return func() {}
}

// within reports whether something comes true in time.
func within(limit time.Duration, holds func() bool) bool {
	for end := time.Now().Add(limit); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			return false
		}
	}
	return true
}

var pairOutages = append(slices.Clone(outages), suddenKill)

func (w *world) anyAlone() bool { return w.nodes[0].side().Solo() || w.nodes[1].side().Solo() }

// checkFailover demands that a whole pair outlasts one outage.
func (w *world) checkFailover() {
	time.Sleep(20 * time.Second) // the bucket's late requests land, and its connections work again
	away, partner := w.pairUp()
	outage := pick(w.dice, pairOutages...)
	w.inject(outage, away, func() {
		serving := []*node{partner}
		if outage.name == "isolation" || outage.name == "one-way cut" {
			serving = w.members()
		}
		if !w.excused(lateForDisk, strings.HasSuffix(outage.name, "disk")) && !within(failoverBound, w.anyAlone) {
			w.failAndAudit(promiseFailover, "only %s is away, but nobody goes on alone", away)
		}
		if !within(writeBound, func() bool { err := w.probeAny(serving); return err == nil || w.isFull(err) }) {
			w.failAndAudit(promiseFailover, "only %s is away, but %v", away, w.probeAny(serving))
		}
	})
	w.reach(pathFailover)
}

// checkPlannedStop demands that the member which stays leaves no open pact. An old copy of the other's disk could win that.
func (w *world) checkPlannedStop() {
	if !w.isPair() {
		return
	}
	n, partner := w.pairUp()
	w.await("a pact, and a call of the partner", func() error { return cmp.Or(w.hasPact(), partner.hasCalled(n)) })
	pact := n.side().Pact.ID
	w.tell("%s is stopped", n)
	defer n.shutDown()()
	w.awaitWrite(partner)
	w.await("the claim of "+partner.name, func() error {
		if w.isOpen(pact) {
			return fmt.Errorf("the pact %s is still open", pact)
		}
		return nil
	})
}

// checkStopAfterCut stops a member that still counts its partner as lost, although the link is back. It must hand over all the same.
func (w *world) checkStopAfterCut() {
	if !w.isPair() {
		return
	}
	time.Sleep(20 * time.Second) // the connections of earlier faults work again
	n, partner := w.pairUp()
	if !n.leads() {
		n, partner = partner, n
	}
	w.tell("%s is stopped just after a short cut, without the witness", n)
	defer ends{w.cutFromPlace(n), w.cutFromPlace(partner)}.all()
	meet := w.isolate(n)
	within(2*time.Second, func() bool { return n.side().Lost })
	meet()
	defer n.shutDown()()
	w.awaitWrite(partner)
}

// checkStopAfterReturn stops a lone member whose partner has just called it. It must hand over, although its own dial may still be pending.
func (w *world) checkStopAfterReturn() {
	if !w.isPair() {
		return
	}
	time.Sleep(20 * time.Second) // the connections of earlier faults work again
	partner, n := w.pairUp()
	release := w.takeOut(partner, func() {})
	w.dice.sleep(5 * time.Second)
	release()
	if !within(writeBound, func() bool { return partner.hasCalled(n) == nil }) {
		w.failAndAudit(promiseProgress, "%s does not return", partner)
	}
	time.Sleep(50 * time.Millisecond) // its first message arrives
	w.tell("%s is stopped just after the return of %s", n, partner)
	defer n.shutDown()()
	w.awaitWrite(partner)
}

// failOften strikes again as soon as the pair is whole, or just before.
func (w *world) failOften() {
	w.pairUp()
	for range 20 {
		w.hurry(200 * time.Millisecond)
		w.dice.sleep(0, 150*time.Millisecond)
		n, outage := pick(w.dice, w.members()...), pick(w.dice, pairOutages...)
		calm := w.disturb()
		w.tell("fault: %s (%s)", outage.name, n)
		end := outage.begin(w, n)
		within(pick(w.dice, 4*time.Second, 4*time.Second, w.dice.upTo(2*time.Second)), w.anyAlone)
		w.hurry(200 * time.Millisecond)
		w.dice.sleep(0, 500*time.Millisecond)
		end()
		calm()
		early := w.dice.chance(20)
		within(10*time.Second, func() bool { return w.hasPact() == nil || early && !w.anyAlone() })
	}
}

// takeOut cuts the power of a member of a pair, so that its partner goes on alone. Other faults may thwart some attempts.
// before is called just before each attempt, while the pair is whole.
func (w *world) takeOut(n *node, before func()) (release func()) {
	for {
		w.pairUp()
		before()
		w.tell("%s loses its power", n)
		release = n.crash(simdisk.PowerCut)
		if within(10*time.Second, w.anyAlone) {
			return release
		}
		release()
	}
}

func (w *world) emptyDiskOfPair() {
	n, _ := w.pairUp()
	release := w.takeOut(n, func() {})
	n.wipe()
	release()
	w.replace(n)
}

// returnInWrongOrder starts the member that has missed writes first, perhaps on an older image of its disk.
func (w *world) returnInWrongOrder() {
	var old image
	n, partner := w.pairUp()
	release := w.takeOut(n, func() {
		old = w.takeImage(n)
		w.hurry(time.Second)
		w.dice.sleep(time.Second)
	})
	w.awaitWrite(partner)
	if w.dice.chance(50) {
		w.putBack(old, n.insert)
	}
	w.tell("%s loses its power, and %s returns", partner, n)
	releasePartner := partner.crash(simdisk.PowerCut)
	if len(w.nodes) == 2 { // a spare would still use the share
		w.cutPowerOfShare()
	}
	release()
	w.awaitReport(promiseDurable, []*node{n}, condition.AwaitsPartner)
	w.dice.sleep(10 * time.Second)
	releasePartner()
	w.awaitWhole()
}

// loneImageReturns puts back the image of a member from a time when it was alone. It must not serve.
func (w *world) loneImageReturns() {
	other, n := w.pairUp()
	release := w.takeOut(other, func() {})
	w.mark(n)
	putBack := w.images([]*node{n})
	release()
	w.settle()
	time.Sleep(time.Second) // the leader ends the old pact
	putBack()
	last := w.mark(other)
	if w.dice.chance(50) {
		other.disable()
	} else {
		release = w.cutFromPlace(n)
		time.AfterFunc(time.Minute, release)
	}
	n.enable()
	w.await("the condition superseded, or a member that has joined anew", func() error {
		switch c, err := w.tryContents(n); {
		case err == nil && !c.has(last):
			w.fail(promiseOneHistory, "%s serves an old image", n)
		case err != nil && !n.reports(condition.Superseded):
			return fmt.Errorf("%s does not report it", n)
		}
		return nil
	})
	other.enable()
	w.settle()
	w.checkKept(promiseDurable, last)
}

// unpairedCopiesReturn puts back images from a time without a pair. The pair's disks are lost, so only the witness and the backups remember.
func (w *world) unpairedCopiesReturn() {
	w.pairUp()
	sizes := slices.DeleteFunc(w.plan.sizes(), func(size int) bool { return size == 2 })
	w.resizeTo(pick(w.dice, sizes...))
	old := w.members()
	safe := w.mark(old...)
	w.checkKept(promiseDurable, safe)
	putBack := w.images(old)
	w.pairUp()
	lost := w.mark(w.members()...)
	each(w.nodes, (*node).wipe)
	putBack()
	w.size.Store(int64(len(old)))
	w.enableAll(old)
	w.awaitReport(promiseNoSilentLoss, old, condition.Superseded)
	time.Sleep(writeBound)
	w.checkSilent(old, "the witness has a later pair")
	w.enableAll(without(w.nodes, old...))
	w.await("all members", (&copies{world: w}).mendMembers)
	w.checkRaised(old[0], lost)
	w.checkKept(promiseDurable, safe)
	w.restartAll() // the same records must not stop it again
}

// loseLoneMember destroys the only disk with the newest writes. The other member goes on only if the operator accepts that.
func (w *world) loseLoneMember() {
	safe := w.mark(w.members()...)
	n, alone := w.pairUp()
	release := w.takeOut(n, func() {})
	lost := w.mark(alone)
	alone.wipe()
	release()
	w.awaitReport(promiseNoSilentLoss, []*node{n}, condition.AwaitsPartner)
	if _, err := w.keelson("member", "recover", "--data-dir="+n.dataDir()); err == nil {
		w.fail(promiseNoSilentLoss, "%s recovers without --accept-loss", n)
	}
	w.insist("member recover --accept-loss --data-dir=" + n.dataDir())
	w.checkRaised(n, lost)
	alone.enable()
	if hasBackups(w.plan) {
		time.Sleep(3 * time.Minute) // the backups may report buried writes
	}
	w.settle()
	w.checkKept(promiseDurable, safe)
}
