package sim

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

const (
	oldImage        = "old disk image"
	destroyedBlocks = "destroyed flash blocks"
	flippedBits     = "flipped bits"
	oneOfTwoDisks   = "one of two disks is lost"
	setQuota        = "set a quota"
)

// tasks run during an era, amid its faults, and one at a time. The loss of one member's data is a task too: the promises hold only
// if the cluster is whole before the next loss.
var tasks = []event{
	{kind{"resize", clustered}, (*world).resize},
	{kind{"resize in flight", distant}, (*world).resizeInFlight},
	{kind{"take a resize back", func(p *plan) bool { return selfManaged(p) && !invited(p) }}, (*world).takeResizeBack},
	{kind{"remove a member", redundant}, (*world).removeMember},
	{kind{"emptied disk", redundant}, (*world).emptyDisk},
	{kind{oldImage, clustered}, (*world).putImageBack},
	{kind{destroyedBlocks, redundant}, (*world).destroyBlocks},
	{kind{flippedBits, redundant}, (*world).flipBits},
	{kind{oneOfTwoDisks, func(p *plan) bool { return clustered(p) && p.walDir }}, (*world).loseOneDisk},
	{kind{manyFailovers, witnessed}, (*world).failOften},
	{kind{"emptied disk of a pair", witnessed}, (*world).emptyDiskOfPair},
	{kind{"a pair returns in the wrong order", witnessed}, (*world).returnInWrongOrder},
	{kind{"evict a machine", invited}, (*world).evictAndRejoin},
	{kind{"replace a machine", invited}, (*world).replaceMachine},
	{kind{"a member misses a change", func(p *plan) bool { return invited(p) && redundant(p) }}, (*world).missChange},
	{kind{"rotate the CA", invited}, (*world).rotateCA},
	{kind{"rolling restart", always}, (*world).restartAll},
	{kind{"move the leader", clustered}, (*world).moveLeader},
	{kind{"defragment", always}, (*world).defragment},
	{kind{setQuota, always}, (*world).setQuota},
	{kind{"turn authentication on", func(p *plan) bool { return !p.peers || p.peerTLS || invited(p) }}, (*world).enableAuth},
	{kind{"paste the remedies", always}, func(w *world) { _ = w.attend() }}, // faults may keep the store unwell
}

func redundant(p *plan) bool { return p.machines >= 3 }

// victim returns a member that the cluster can do without. It prefers the leader, and the first peer, which may found a cluster.
func (w *world) victim() *node {
	w.growToThree()
	w.awaitWhole()
	n := pick(w.dice, w.nodes[0], w.oftenLeader(w.members()), w.oftenLeader(w.members()))
	w.tell("  of %s", n)
	return n
}

// victimOfTampering is like victim, but leaves a pair as it is.
func (w *world) victimOfTampering() *node {
	if !w.isPair() && redundant(w.plan) {
		return w.victim()
	}
	n, _ := w.pairUp()
	w.tell("  of %s", n)
	return n
}

func (w *world) removeMember() {
	n := w.victim()
	if w.plan.peers {
		w.remove(n) // it joins anew by itself
		w.awaitWhole()
		return
	}
	w.retire(n)
	w.add(n)
}

func (w *world) emptyDisk() {
	n := w.victim()
	if w.plan.peers && w.dice.chance(50) {
		// The empty server hears nothing of its cluster at first. It must not found another.
		n.wipe()
		w.inject(outages[0], n, func() {
			n.enable()
			w.dice.sleep(time.Minute)
		})
		w.dice.sleep(0, 3*time.Second) // it may lose its disk again while it joins
	}
	if w.plan.peers && w.size.Load() == 5 && w.dice.chance(50) {
		second := pick(w.dice, without(w.members(), n)...)
		w.tell("%s gets an empty disk too", second)
		second.wipe()
		second.enable()
	}
	w.replace(n)
}

// tamper changes the files of a member that has lost its power. The member may forget what it has acknowledged, so it stays down
// until all others have that.
func (w *world) tamper(n *node, how simdisk.Loss, change func()) {
	n.damaged.Store(true)
	var release func()
	if w.isPair() {
		release = w.takeOut(n, func() {})
	} else {
		w.withinWrite(n, func() { release = n.crash(how) })
	}
	change()
	for _, other := range without(w.members(), n) {
		w.awaitWrite(other)
	}
	exits := n.exits.Load()
	release()
	w.await("the return of "+n.name, func() error {
		if !w.plan.peers && n.exits.Load() > exits {
			w.replace(n)
		}
		// A database from before a recovery, or none at all, does not show that the Raft log is from after it.
		if w.excused(keptData, w.record != nil && n.reports(condition.DamagedMember) && w.calmFor() > writeBound) {
			_ = w.acceptLosses() // the next attempt repeats it
		}
		return w.isWhole()
	})
}

func (w *world) putImageBack() {
	n := w.victimOfTampering()
	old := w.takeImage(n)
	w.dice.sleep(2*time.Second, time.Minute)
	w.tamper(n, simdisk.PowerCut, func() { w.putBack(old, n.insert) })
	w.trustAgain(n)
}

// loseOneDisk empties the disk of the database or that of the Raft log, or puts an older image of it back.
func (w *world) loseOneDisk() {
	n := w.victimOfTampering()
	old := w.takeImage(n)
	if w.dice.chance(40) {
		w.tell("  it will be empty")
		old = image{dir: w.newDir()}
	}
	w.dice.sleep(2*time.Second, time.Minute)
	w.tamper(n, simdisk.PowerCut, func() { w.putBack(old, n.insertOne) })
	w.trustAgain(n)
}

// trustAgain ends the excuse of a member that has caught up.
func (w *world) trustAgain(n *node) {
	w.awaitWrite(n)
	n.damaged.Store(false)
}

// destroyBlocks may leave damage that nobody has read yet. So it ends like flipBits.
func (w *world) destroyBlocks() {
	n := w.victim()
	w.tamper(n, simdisk.FlashCut, func() {})
	w.dice.sleep(20 * time.Second)
	w.replace(n)
}

// flipBits ends with a new disk, because damage that nobody has read would add up with the next loss.
func (w *world) flipBits() {
	n := w.victim()
	n.shutDown()() // the database gets all rows, and the caches are empty
	w.awaitWhole()
	for range 1 + w.dice.intN(4) {
		n.flipBit(databaseFile)
	}
	w.hurry(3 * time.Second)
	w.dice.sleep(20 * time.Second)
	if w.dice.chance(50) {
		w.tamper(n, simdisk.PowerCut, func() { n.flipBit(pick(w.dice, databaseFile, raftLogFiles)) })
		w.dice.sleep(10 * time.Second)
	}
	w.replace(n)
}

func (w *world) restartAll() {
	for _, n := range w.members() {
		n.shutDown()()
		w.awaitWhole()
	}
}

func (w *world) moveLeader() {
	w.hurry(time.Second)
	target := pick(w.dice, w.members()...)
	w.await("the move of the leader", func() error { return w.tryMoveLeader(target) })
}

func (w *world) tryMoveLeader(to *node) error {
	_, err := call(pb.NewMaintenanceClient(w.oftenLeader(w.members()).conn).MoveLeader, &pb.MoveLeaderRequest{TargetID: w.idOf(to)})
	return err
}

func (w *world) defragment() {
	n := w.oftenLeader(w.members())
	w.await("the defragmentation of "+n.name, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		_, err := pb.NewMaintenanceClient(n.conn).Defragment(ctx, &pb.DefragmentRequest{})
		return err
	})
}

func (w *world) setQuota() {
	w.insist(fmt.Sprint("quota set /registry/pods/ ", pick(w.dice, "--keys 2", "--bytes 2kB", "--write-rate 1kB/s")))
	w.dice.sleep(20 * time.Second)
	w.insist("quota remove /registry/pods/", "no quota")
}

func (w *world) enableAuth() {
	if w.login.wanted.Swap(true) {
		return
	}
	w.await("authentication", func() error {
		n := pick(w.dice, w.members()...)
		auth := pb.NewAuthClient(n.conn)
		// An earlier attempt may have done any of the steps. The login shows whether all are done.
		call(auth.UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: rootPassword})
		call(auth.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		call(auth.AuthEnable, &pb.AuthEnableRequest{})
		if err := w.logIn(n); err != nil {
			return err
		}
		// A relaxed server shows a write before it is durable. Only an answer to the write itself proves that.
		_, err := call(auth.AuthEnable, &pb.AuthEnableRequest{})
		return err
	})
	background(func() { _ = w.logIn(pick(w.dice, w.members()...)) }, 5*time.Second)
}
