package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// Moves
//
// A seed from firstMovingSeed on moves a store several times in one era. Each owner is the source of the next standby. A move goes like this:
//
//	the standby starts, and copies
//	it may fall behind a compaction, and copy again
//	the clients are pointed at it, one after the other
//	the operator calls Cutover until it succeeds, and the first attempts meet mishaps (move_faults.go)
//	both stores are checked (move_checks.go), and the source is switched off
//
// Some runs end with one more move, which loses its source.
const (
	firstMovingSeed = 10_000_000_000
	movesPerRun     = 5
	// routes is the number of the clients' connections. The first ones lead to the members with the same index, as in any era.
	routes = 3
)

const (
	pathCutover      = "move: a cutover"
	pathGivenUp      = "move: an attempt is given up"
	pathSecondCopy   = "move: the standby copies again"
	pathLateFence    = "move: a fence lands after its attempt"
	pathBrokenWatch  = "move: an attempt begins with a broken watch"
	pathNoResponse   = "move: a cutover succeeds without a response"
	pathLossAccepted = "move: a loss is accepted"
	pathLossInCopy   = "move: a loss is accepted during a second copy"
	pathLossRefused  = "move: a loss is refused for lack of a copy"
)

func movePaths() []string {
	all := []string{pathCutover, pathGivenUp, pathSecondCopy, pathLateFence, pathBrokenWatch, pathNoResponse,
		pathLossAccepted, pathLossInCopy, pathLossRefused}
	for _, s := range slices.Concat([]step{inCopy, inHalfCopy}, cutoverSteps) {
		all = append(all, s.path())
	}
	return all
}

// movingFeatures are those that a store may have in a move.
var movingFeatures = []string{
	"--peers", "distance", "--wal-dir", "small buffers", "short Raft log", noPreVote, history, "patrol", "progress notifications",
	"comparison of members", "continuous backup", "snapshots", "encryption",
}

// newMovingPlan returns the plan of one store of a move. Its faults are short, because an idle server costs processor time too.
func newMovingPlan(seed uint64) *plan {
	d := newDice(seed, 0)
	size := pick(d, 1, 3)
	p := &plan{size: size, machines: size, shrink: 1, syncTime: pick(d, syncTimes...), longestFault: 3 * time.Second}
	p.chooseFeatures(seed, rowsNamed(features, movingFeatures))
	p.seams = choose(seed, p, seams, pick(d, 0, 2, 4))
	brief := slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return f.name == flakyBucket })
	p.faults = slices.Concat(choose(seed, p, brief, 4), choose(seed, p, linkFaults, 2))
	return p
}

// move is the way from one store to the next.
type move struct {
	*run
	source, standby *world
	// response is that of the Cutover that has succeeded. It stays nil if a fault has taken it.
	response *standbypb.CutoverResponse
}

func newMove(source, standby *world) *move {
	source.neighbour, standby.neighbour = standby, source
	return &move{run: source.run, source: source, standby: standby}
}

// moveStore never returns.
func (r *run) moveStore() {
	go r.keepTime(func() { r.fail(promiseProgress, "the run does not end") })
	r.tell("seed %d: %d moves", r.seed, movesPerRun)
	plans := newDice(r.seed, 0)
	newStore := func(number int) *world {
		w := r.newWorld(newMovingPlan(plans.seed()))
		w.tell("store %d: %v", number, w.plan)
		w.buildMachines(fmt.Sprint(number))
		w.buildPlace()
		return w
	}
	owner := newStore(0)
	each(owner.nodes, (*node).enable)
	owner.awaitWhole()
	var all []*route
	var conns []grpc.ClientConnInterface
	for i := range routes {
		all = append(all, new(route))
		all[i].pointAt(owner.nodes[i%len(owner.nodes)])
		conns = append(conns, all[i])
	}
	owner.beginEra(conns)

	// Each run aims at a second copy and a late fence until it has had them. So a single seed tests both.
	copiesAgain, fencesLate := plans.intN(movesPerRun/2), plans.intN(movesPerRun/2)
	var formerOwners []*world
	for i := range movesPerRun {
		m := newMove(owner, newStore(i+1))
		m.amidFaults(func() {
			m.startStandby()
			m.disturbCopy(inCopy)
			if i >= copiesAgain && !r.hasReached(pathSecondCopy) || r.dice.chance(20) {
				m.fallBehind()
				m.disturbCopy(inHalfCopy)
			}
			m.moveClients(all)
		})
		planned := []mishap{pick(r.dice, mishaps...), pick(r.dice, mishaps...)}
		if i >= fencesLate && !r.hasReached(pathLateFence) || r.dice.chance(10) {
			planned = slices.Insert(planned, 0, (*move).repeatFence)
		}
		m.cutOver(planned)
		formerOwners, owner = append(formerOwners, owner), m.standby
	}
	if plans.chance(30) {
		newMove(owner, newStore(movesPerRun+1)).loseSource()
	} else {
		owner.endEra()
	}
	for _, w := range formerOwners {
		w.checkBackup()
	}
	owner.haltForAudit()
	r.exit()
}

func (m *move) startStandby() {
	m.standby.tell("the standby starts")
	var urls []string
	for _, n := range shuffled(m.dice, m.source.nodes) {
		urls = append(urls, n.clientURL())
	}
	for _, n := range m.standby.nodes {
		n.setFlags("--standby-of=" + strings.Join(urls, ","))
		n.enable()
	}
}

// fallBehind keeps the standby away until the source has compacted past it. The clients must still use the source.
func (m *move) fallBehind() {
	m.awaitPhase(standbypb.Phase_PHASE_FOLLOWING)
	m.tell("the standby falls behind a compaction")
	var end func()
	if m.dice.chance(50) {
		end = m.standby.crashAll()
	} else {
		end = m.standby.sever()
	}
	defer end()
	m.source.await("a compaction", func() error {
		m.era.Load().Burst(0, 100*time.Millisecond)
		m.source.hurry(time.Second)
		time.Sleep(500 * time.Millisecond)
		for range 2 {
			if err := m.source.probeAny(m.source.nodes); err != nil {
				return err
			}
		}
		time.Sleep(100 * time.Millisecond) // the model learns of these writes
		return m.era.Load().Compact(context.Background(), m.dice.intN(routes))
	})
}

// moveClients does not wait for the copy.
func (m *move) moveClients(all []*route) {
	m.standby.hurry(time.Second)
	for i, r := range all {
		m.dice.sleep(500 * time.Millisecond)
		n := m.standby.nodes[i%len(m.standby.nodes)]
		m.tell("the clients of machine %d now use %s", i, n)
		r.pointAt(n)
	}
}

// cutOver makes the standby the owner. Each mishap meets one attempt, unless an earlier attempt succeeds.
func (m *move) cutOver(planned []mishap) {
	stopStrays := background(func() { _ = m.writeToSource(pick(m.dice, m.source.nodes...)) }, 300*time.Millisecond) // any outcome is checked
	for _, meet := range planned {
		if m.awaitReady() {
			meet(m)
		}
		if m.dice.chance(60) { // otherwise the next attempt may meet the remains of this one
			m.checkSourceResumes()
		}
	}
	m.standby.await("a cutover", func() error {
		if m.isOwner() {
			return nil
		}
		return m.attempt()
	})
	if m.reach(pathCutover); m.response == nil {
		m.reach(pathNoResponse)
	}
	for range m.attempts() - 1 {
		m.reach(pathGivenUp)
	}
	m.standby.founded.Store(true)
	m.standby.hurry(time.Second)
	m.dice.sleep(time.Second, 4*time.Second) // the shortest leases run out at the source
	stopStrays()
	m.checkSourceStandsStill()
	m.checkCompaction()
	m.standby.checkLogs()
	m.source.ownerUpTo = m.source.contents(m.source.nodes[0]).Header.Revision
	if m.standby.ownerFrom = m.source.ownerUpTo; backedUp(m.source.plan) {
		m.source.awaitUpload(m.source.ownerUpTo)
	}
	m.tell("the source is switched off")
	for _, n := range m.source.nodes {
		n.disable()
		n.conn.Close()
	}
}

// leader returns any node if none leads.
func (w *world) leader() *node {
	if i := slices.IndexFunc(w.nodes, (*node).leads); i >= 0 {
		return w.nodes[i]
	}
	return pick(w.dice, w.nodes...)
}

func (m *move) client() standbypb.StandbyClient {
	return standbypb.NewStandbyClient(m.standby.leader().conn)
}

// awaitPhase returns the standby's state once it has one of the phases.
func (m *move) awaitPhase(phases ...standbypb.Phase) (state *standbypb.StateResponse) {
	m.standby.await(fmt.Sprint("the phases ", phases), func() (err error) {
		if state, err = call(m.client().State, new(standbypb.StateRequest)); err == nil && !slices.Contains(phases, state.Phase) {
			return fmt.Errorf("the standby has {%v}", state)
		}
		return err
	})
	return state
}

// awaitReady waits until nothing stands in the way of an attempt. It reports false if the standby is the owner already.
func (m *move) awaitReady() bool {
	m.standby.await("a standby that is ready", func() error {
		survey, err := call(m.client().Survey, new(standbypb.SurveyRequest))
		if m.isOwner() {
			return nil
		} else if len(survey.GetObstacles()) > 0 {
			return fmt.Errorf("it has the obstacles %q", survey.Obstacles)
		}
		return err
	})
	return !m.isOwner()
}

// attempt calls Cutover once, amid a burst of requests, and at times a compaction.
func (m *move) attempt() error {
	n := m.standby.leader()
	m.tell("the operator calls Cutover at %s", n)
	era := m.era.Load()
	era.Hurry(time.Second)
	era.Burst(m.dice.intN(routes), 8*m.stepTime())
	if m.dice.chance(25) {
		time.AfterFunc(m.dice.upTo(4*m.stepTime()), func() { _ = era.Compact(context.Background(), m.dice.intN(routes)) }) // it may fail
	}
	response, err := call(standbypb.NewStandbyClient(n.conn).Cutover, new(standbypb.CutoverRequest))
	m.tell("Cutover returns {%v}, %.300v", response, err)
	if err == nil {
		m.response = response
	}
	return err
}

// attempts returns how many the standby has recorded.
func (m *move) attempts() (most int) {
	for _, ix := range m.standby.indexes() {
		most = max(most, int(ix.Standby().Attempt))
	}
	return most
}

// amidFaults runs f, and at times a round of faults beside it. The round strikes one store, and the seams of both.
func (m *move) amidFaults(f func()) {
	var round sync.WaitGroup
	defer round.Wait()
	if m.dice.chance(30) {
		round.Go(func() { pick(m.dice, m.source, m.standby).round(3 * time.Second) })
	}
	f()
}
