package sim

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/sim/load"
	"github.com/keelson-io/keelson/test/sim/simbucket"
	"github.com/keelson-io/keelson/test/sim/simnet"
	"github.com/keelson-io/keelson/test/sim/simshare"
)

// run is one run of one seed. It has what its stores share.
type run struct {
	*journal
	seed uint64
	dice *dice
	dirs atomic.Int64 // how many newDir has named
	net  *simnet.Net

	bucket        *simbucket.Bucket
	bucketTrouble atomic.Pointer[bucketTrouble]
	share         *simshare.Share
	fullShares    atomic.Int64 // counts the faults that fill it

	// era is nil during the founding and in a disaster. record is that of the last era.
	era      atomic.Pointer[load.Era]
	record   *load.Record
	auditing atomic.Bool
	// onCall keeps answerAlert and beginEra apart. An era must know of each compaction within it.
	onCall wait.Mutex

	ambush    ambush
	ongoing   ongoing
	striking  atomic.Int64 // the faults that have not ended
	lastFault atomic.Int64 // when one has last ended, in Unix nanoseconds
}

// world is one store, with its machines and its operator. Only a run that moves its store has several (move.go).
type world struct {
	*run
	plan   *plan
	files  files
	suffix string // of its names in a move
	// storeID is set for a store of a host.
	storeID string
	db      *database // nil without a shared log
	// stalled is the last server that the fault stalledHolder has paused.
	stalled atomic.Pointer[node]

	nodes   []*node
	login   login
	memory  memory
	ledger  ledger
	granted granted
	// ownerFrom and ownerUpTo are the revisions of the cutovers to this store and away from it, or 0.
	ownerFrom, ownerUpTo int64
	// neighbour is the other store of a move.
	neighbour *world

	// size is the number of members that the operator wants. They are the first nodes.
	size atomic.Int64
	// founded is set from the first era until all disks are emptied.
	founded atomic.Bool
	marks   atomic.Int64 // how many were sent
	// relaxed is set while the clients of relaxed.go run.
	relaxed atomic.Pointer[relaxedRun]
	// strict is set while the operator has turned the plan's --sync=relaxed off.
	strict       atomic.Bool
	copies       atomic.Pointer[copies] // set while servers run on the copies that putCopiesBack has given them
	gaveUpLog    atomic.Bool            // a server that lacked room has not kept its log for the backup
	holdingReads atomic.Bool            // see holdRead
	inDisaster   atomic.Bool
	movedAway    sync.Map // has the names of the snapshots that the operator has moved away

	news chan *node    // offers a server that has just logged something
	busy chan struct{} // is full while the operator does a task
}

func (r *run) newWorld(p *plan) *world {
	return &world{run: r, plan: p, news: make(chan *node), busy: make(chan struct{}, 1), granted: granted{claimedBy: map[string]string{}}}
}

// simulate runs a seed. It must be called in a bubble, and never returns: the journal ends the process.
func simulate(seed uint64, j *journal) {
	time.Sleep(time.Until(firstMoment))
	r := &run{
		journal: j, seed: seed, dice: newDice(seed, 1), net: simnet.New(seed),
		ambush: ambush{visited: map[site]visits{}}, ongoing: ongoing{names: map[string]int{}},
	}
	switch {
	case seed >= firstAdviceSeed:
	case seed >= firstHostSeed:
		r.hostStores()
	case seed >= firstMovingSeed:
		r.moveStore()
	}
	w := r.newWorld(newPlan(seed))
	go j.keepTime(func() { go w.failAndAudit(promiseProgress, "the run does not end") })
	w.tell("seed %d: %v", seed, w.plan)
	if w.plan.share && seed < firstAdviceSeed {
		w.checkDirectories()
	}
	w.build()
	if w.plan.smallQuota {
		background(w.answerAlert, 5*time.Second)
	}
	if seed >= firstAdviceSeed {
		w.onlyFollowAdvice()
	}
	if w.plan.has(callsBluff) && !w.plan.invitations && w.dice.chance(50) {
		w.bluffInFounding()
	} else {
		w.found()
	}
	w.runEra(w.plan.length)
	for _, d := range w.plan.disasters {
		w.inDisaster.Store(true)
		w.memory.forget()
		w.ledger.suspended.Store(w.excused(unseenSetback, !slices.Contains(knownSetbacks, d.name)))
		w.perform("disaster", d)
		w.settle()
		w.resumeLedger()
		w.inDisaster.Store(false)
		w.runEra(w.plan.length / 4)
	}
	if w.plan.has(callsBluff) {
		for range 3 {
			w.callBluff()
		}
		w.followAdvice()
	}
	w.haltForAudit()
	w.exit()
}

// runEra runs the clients under faults, and checks all promises. It leaves a store that is well, and stands still.
func (w *world) runEra(length time.Duration) {
	w.combineFeatures()
	if w.gaveUpLog.Load() && backedUp(w.plan) {
		w.uploadedMark(w.members()...) // an earlier gap ends here
		w.gaveUpLog.Store(false)
	}
	if relaxed(w.plan) {
		w.runRelaxed(length)
	}
	var conns []grpc.ClientConnInterface
	for _, n := range w.nodes {
		conns = append(conns, n.conn)
	}
	w.beginEra(conns)
	switch {
	case relaxed(w.plan):
		w.stretchOnly(length / 8)
	case w.plan.hosted:
		w.storm(length, func() {})
	default:
		w.storm(length, w.checkService)
	}
	w.endEra()
}

func (w *world) beginEra(conns []grpc.ClientConnInterface) {
	w.onCall.Lock()
	defer w.onCall.Unlock()
	era, err := load.Begin(context.Background(), load.Options{
		Seed: w.dice.seed(), Conns: conns, FloodBytes: w.plan.floodBytes, Damage: w.mayMeetDamage, Moves: w.seed >= firstMovingSeed && !w.plan.hosted,
		Reached: func(path string) { w.reach("clients: " + path) },
		Broken: func(promise string, err error) {
			if promise == load.Progress {
				w.failAndAudit(promise, "%v", err)
			}
			w.fail(promise, "%v", err)
		},
	})
	if err != nil {
		w.failAndAudit(promiseProgress, "the clients cannot begin: %v", err)
	}
	w.tell("an era begins: %v", era)
	w.era.Store(era)
	w.founded.Store(true)
}

func (w *world) endEra() {
	w.tell("the faults have ended")
	w.settle()
	var serving []int
	for _, n := range w.members() {
		w.awaitWrite(n)
		serving = append(serving, n.index)
	}
	w.record = w.era.Load().Finish(context.Background(), serving)
	w.haltForAudit()
	w.requests.Add(int64(w.record.Requests()))
	if w.plan.shared {
		w.checkSharedLog()
	} else if !w.plan.hosted {
		w.checkScrubbed()
	}
	w.strikeAfterLastWrite()
	w.checkLoginIsNeeded()
	w.checkTrust()
	w.checkHashes()
	w.checkMoments()
	w.era.Store(nil)
	w.tell("the era ends at revision %d", w.record.Last())
}

// strikeAfterLastWrite shows a loss that the next write would mend or hide.
func (w *world) strikeAfterLastWrite() {
	if relaxed(w.plan) || w.dice.chance(30) {
		return
	}
	n := w.oftenLeader(w.members())
	w.inject(pick(w.dice, suddenPowerCut, pick(w.dice, w.plan.faults...)), n, func() { w.dice.sleep(4 * time.Second) })
	w.checkState(n, w.record.Last())
	w.awaitWhole()
}

func (w *world) members() []*node { return slices.Clone(w.nodes[:w.size.Load()]) }

// servers returns the nodes that should run. Only --peers has lasting spares.
func (w *world) servers() []*node {
	if w.plan.peers && !w.plan.invitations {
		return slices.Clone(w.nodes)
	}
	return w.members()
}

func without(nodes []*node, left ...*node) []*node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n *node) bool { return slices.Contains(left, n) })
}

func each(nodes []*node, f func(*node)) {
	for _, n := range nodes {
		f(n)
	}
}

// enableAll starts servers in any order, and not all at once.
func (w *world) enableAll(nodes []*node) {
	for _, n := range shuffled(w.dice, nodes) {
		w.dice.sleep(0, time.Second, 8*time.Second)
		w.tell("%s is started", n)
		n.enable()
	}
}

// newDir returns the path of a directory that does not exist yet.
func (w *world) newDir() string { return filepath.Join(w.dir, "disks", fmt.Sprint(w.dirs.Add(1))) }

func (w *world) emptyDir() string {
	dir := w.newDir()
	w.must(os.MkdirAll(dir, 0o700))
	return dir
}
