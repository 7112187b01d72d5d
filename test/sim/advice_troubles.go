package sim

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/sim/simbucket"
)

// A trouble is a fault that does not end by itself. Many troubles look the same to the other servers.
type trouble struct {
	name  string
	fits  func(*world) bool
	begin func(*episode, *node) (end func())
}

var troubles = []trouble{
	{"a stopped server", anyStore, (*episode).stopServer},
	{"a machine without power", anyStore, lasts(suddenPowerCut.begin)},
	{"a frozen server", anyStore, lasts((*world).pause)},
	{"a member that is cut off", hasOthers, lasts((*world).isolate)},
	{"a machine behind a firewall", func(w *world) bool { return w.size.Load() > 2 }, (*episode).wallIn},
	{"a cut in one direction", hasPeers, (*episode).cutOneWay},
	{"a cut between two members", hasPeers, lasts((*world).cutLink)},
	{"a disk without room", hasDisks, erratic((*world).fillDisk)},
	{"a disk with errors", hasDisks, erratic((*world).failDisk)},
	{"a disk that hangs", hasDisks, (*episode).stallDisk},
	{"one machine misses the place", hasPlace, lasts((*world).cutFromPlace)},
	{"the place hangs", hasPlace, (*episode).cutAllFromPlace},
	{"the place is gone", hasPlace, (*episode).takePlaceAway},
	{"the database is down", func(w *world) bool { return w.plan.shared }, lasts(crashedDatabase.begin)},
}

// blunders are the troubles that can begin only on a store that is well.
var blunders = []trouble{
	{"a mistake", hasDisks, (*episode).makeMistake},
	{"a full store", func(w *world) bool { return w.plan.smallQuota }, (*episode).fillStore},
	{"one member was just restored", func(w *world) bool { return restorable(w) && w.plan.peers && hasPeers(w) }, (*episode).restoreOne},
	{"all data disks have died", restorable, (*episode).loseDisks},
}

func anyStore(*world) bool     { return true }
func hasDisks(w *world) bool   { return !w.plan.shared }
func hasPeers(w *world) bool   { return hasDisks(w) && w.size.Load() > 1 }
func hasOthers(w *world) bool  { return w.plan.shared || hasPeers(w) }
func hasPlace(w *world) bool   { return usesPlace(w.plan) }
func restorable(w *world) bool { return hasDisks(w) && backedUp(w.plan) && !w.plan.smallQuota }

func lasts(begin func(*world, *node) func()) func(*episode, *node) func() {
	return func(e *episode, n *node) func() { return begin(e.world, n) }
}

// erratic is like lasts, for a fault that lets some writes pass.
func erratic(begin func(*world, *node) func()) func(*episode, *node) func() {
	return func(e *episode, n *node) func() {
		e.erratic = true
		return begin(e.world, n)
	}
}

// beginTroubles begins one or two troubles, on different members if there are several. A server with a bad certificate must not restart.
func (e *episode) beginTroubles() (end func()) {
	tables := pick(e.dice, [][]trouble{troubles}, [][]trouble{troubles, troubles}, [][]trouble{blunders}, [][]trouble{blunders, troubles})
	var all ends
	var last trouble
	victims := e.members()
	for _, table := range tables {
		fitting := slices.DeleteFunc(slices.Clone(table), func(t trouble) bool { return !t.fits(e.world) })
		if len(fitting) == 0 {
			fitting = troubles[:1]
		}
		t, n := pick(e.dice, fitting...), e.oftenLeader(victims)
		if len(victims) > 1 {
			victims = without(victims, n)
		} else if t.name == last.name && len(e.members()) == 1 {
			continue
		}
		e.tell("trouble: %s (%s)", t.name, n)
		e.reach("trouble: " + t.name)
		all, last = slices.Insert(all, 0, t.begin(e, n)), t
	}
	return all.all
}

// stopServer differs from a machine without power in that the operator can start the server.
func (e *episode) stopServer(n *node) func() {
	n.stop()
	return n.enable
}

// wallIn cuts a machine off from all others, and from the clients. In a pair it might take over, and serve nobody.
func (e *episode) wallIn(n *node) func() {
	return ends{e.isolate(n), e.cut(n.host, e.net.Host(clientHost))}.all
}

func (e *episode) stallDisk(n *node) func() {
	e.stalled = true
	return e.world.stallDisk(n)
}

func (e *episode) cutOneWay(n *node) func() {
	e.deaf = e.plan.has(noPreVote)
	return e.world.cutOneWay(n)
}

func (e *episode) cutAllFromPlace(*node) func() {
	e.unreadable = hasBackups(e.plan)
	var all ends
	for _, n := range e.nodes {
		all = append(all, e.cutFromPlace(n))
	}
	return all.all
}

// takePlaceAway unmounts the share, or lets the bucket fail each request.
func (e *episode) takePlaceAway(n *node) func() {
	e.unreadable = hasBackups(e.plan)
	if e.plan.share {
		return e.unmountShare(n)
	}
	before := e.bucketTrouble.Swap(&bucketTrouble{kinds: simbucket.Kinds, fault: simbucket.Fail, percent: 100})
	return func() { e.bucketTrouble.Store(before) }
}

func (e *episode) makeMistake(n *node) func() {
	m := e.anyMistake()
	e.tell("  %s", m.name)
	return m.make(e.bluff, n)
}

// fillStore overwrites one key until the store refuses that. So keelson reclaim can end it.
func (e *episode) fillStore(n *node) func() {
	put := &pb.PutRequest{Key: []byte(markPrefix + "ballast"), Value: bytes.Repeat([]byte("x"), e.plan.quota()/20)}
	e.await("a full store", func() (err error) {
		e.logInAgain(n)
		for err == nil {
			_, err = call(pb.NewKVClient(n.conn).Put, put)
		}
		return unless(err, "database space exceeded")
	})
	return func() {}
}

// beginDisaster returns the last write, once the backup has it.
func (e *episode) beginDisaster() mark {
	e.stopWriting()
	e.inDisaster.Store(true)
	last := e.uploadedMark(e.members()...)
	e.acked[last] = time.Now()
	return last
}

// restoreOne takes the cluster back to an earlier moment. The other members are stopped, and still have their old data.
func (e *episode) restoreOne(n *node) func() {
	kept := e.beginDisaster()
	e.discarded = e.uploadedMark(e.members()...)
	each(e.servers(), (*node).stop)
	others := without(e.servers(), n)
	each(others, func(other *node) { other.admitted.Store(false) })
	e.restoreOn(n, fmt.Sprint("--to=", kept.revision), "--alone")
	slow := e.slowDisk(n) // the operator may then ask within the start
	time.AfterFunc(e.dice.upTo(20*time.Second), slow)
	n.enable()
	return func() {
		e.checkHistory()
		for _, other := range others {
			if !other.admitted.Load() { // one that has joined may be needed for the quorum
				other.wipe()
			}
		}
		e.enableAll(e.servers())
	}
}

// loseDisks starts all servers on empty disks. Their settings and the backup are intact.
func (e *episode) loseDisks(*node) func() {
	e.beginDisaster()
	e.wipeAll()
	each(e.servers(), (*node).enable)
	return func() {
		restored := within(writeBound, func() bool {
			return slices.ContainsFunc(e.nodes, func(n *node) bool { return n.store() != nil })
		})
		if !restored && !e.plan.restoreIfEmpty {
			e.wipeAll()
			e.restore(newestDespiteLoss)
		}
		e.enableAll(e.servers())
	}
}
