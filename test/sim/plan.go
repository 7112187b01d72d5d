package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// plan is what a seed turns on. It follows from the seed alone.
type plan struct {
	size     int // the members at the start
	machines int
	peers    bool // the members manage themselves
	peerTLS  bool
	witness  bool // the cluster begins as a pair

	interval       time.Duration // of the continuous backup, or 0
	keepFor        time.Duration
	snapshots      bool
	encrypted      bool
	restoreIfEmpty bool

	heavy      bool // the clients write megabytes
	smallQuota bool
	syncTime   time.Duration // the longest that a healthy disk takes
	tuning     []string      // more flags for all servers

	length    time.Duration // of the first era
	lull      time.Duration // the longest time between two rounds of faults
	faults    []fault
	tasks     []event
	disasters []event
}

// kind names a fault, a task or a disaster.
type kind struct {
	name string
	// fits reports whether it makes sense in a plan.
	fits func(*plan) bool
}

func (k kind) about() kind { return k }

// event is a task or a disaster. It returns when the cluster is whole again.
type event struct {
	kind
	run func(*world)
}

func always(*plan) bool      { return true }
func clustered(p *plan) bool { return p.machines > 1 }
func backedUp(p *plan) bool  { return p.interval > 0 }

func newPlan(seed uint64) *plan {
	d := newDice(seed, 0)
	p := &plan{size: pick(d, 1, 1, 1, 3, 3, 3, 3, 3, 3, 5)}
	p.machines = p.size
	if p.size < 5 && d.chance(25) {
		p.machines += 2
	}
	p.peers = clustered(p) && d.chance(65)
	if own := newDice(seed, 3); own.chance(20) {
		p.witness, p.peers = true, true
		p.size, p.machines = 2, pick(own, 2, 2, 3)
	}
	p.peerTLS = clustered(p) && d.chance(15) && (!p.peers || p.machines == p.size) // the handshakes of spares are costly
	if d.chance(65) {
		p.interval = pick(d, time.Second, 5*time.Second, 5*time.Second)
		p.keepFor = pick(d, 4*time.Minute, 10*time.Minute, 24*time.Hour)
		p.snapshots = d.chance(25)
		p.encrypted = d.chance(20)
		p.restoreIfEmpty = d.chance(40)
	}
	p.heavy = d.chance(20)
	p.smallQuota = p.heavy && d.chance(25)
	p.syncTime = pick(d, time.Millisecond, 5*time.Millisecond, 30*time.Millisecond)
	for _, flags := range tunings {
		if d.chance(30) {
			p.tuning = append(p.tuning, strings.Fields(flags)...)
		}
	}
	pace := pick(d, time.Duration(1), 1, 2, 2, 6)
	if !clustered(p) {
		pace *= 3 // an idle single server costs next to nothing
	}
	p.length, p.lull = pace*time.Minute, pace*5*time.Second
	p.faults = choose(d, p, faults, 2+d.intN(4))
	if usesBucket(p) && !p.has(flakyBucket) && d.chance(15) {
		p.faults = append(p.faults, faults[slices.Index(namesOf(faults), flakyBucket)])
	}
	p.tasks = choose(d, p, tasks, d.intN(4))
	p.disasters = choose(d, p, disasters, pick(d, 0, 0, 1, 1, 2))
	if d.chance(25) { // the eras only fill the time between disasters
		p.length, p.lull, p.tasks = 15*time.Second, 3*time.Second, nil
		p.disasters = choose(d, p, disasters, 4)
	}
	if relaxedWrites.fits(p) && d.chance(60) {
		p.disasters = slices.Insert(p.disasters, d.intN(len(p.disasters)+1), relaxedWrites)
	}
	return p
}

// tunings make rare work frequent.
var tunings = []string{
	"--snapshot-count=20 --snapshot-catchup-entries=5",
	"--pre-vote=false",
	"--history-retention=1m",
	"--patrol-interval=1m",
	"--watch-progress-notify-interval=5s",
	"--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true --corrupt-check-time=40s",
}

// choose returns up to n rows of a table that fit the plan.
func choose[T interface{ about() kind }](d *dice, p *plan, table []T, n int) []T {
	fitting := slices.DeleteFunc(shuffled(d, table), func(row T) bool { return !row.about().fits(p) })
	return fitting[:min(n, len(fitting))]
}

func namesOf[T interface{ about() kind }](table []T) (names []string) {
	for _, row := range table {
		names = append(names, row.about().name)
	}
	return names
}

// has reports whether the plan has a fault, a task or a disaster.
func (p *plan) has(name string) bool {
	return slices.Contains(slices.Concat(namesOf(p.faults), namesOf(p.tasks), namesOf(p.disasters)), name)
}

func (p *plan) trueClocks() bool {
	return !p.has(clockJump) && !p.has(startInFuture) && !p.has(clocksAhead)
}

func (p *plan) String() string {
	return fmt.Sprintf("%d of %d machines; faults %q; tasks %q; disasters %q",
		p.size, p.machines, namesOf(p.faults), namesOf(p.tasks), namesOf(p.disasters))
}
