package sim

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"slices"
	"time"
)

// plan is what a seed turns on. It follows from the seed alone.
type plan struct {
	size     int // the members at the start
	machines int
	peers    bool // the members manage themselves
	peerTLS  bool
	witness  bool // the cluster begins as a pair
	// invitations puts --pki-dir in the place of --peers. The field peers is set too.
	invitations bool
	shared      bool // the servers are equals on one log
	hosted      bool // the server is a keelson host
	share       bool // the place is a directory

	interval       time.Duration // of the continuous backup, or 0
	keepFor        time.Duration
	snapshots      bool
	encrypted      bool
	restoreIfEmpty bool

	walDir       bool
	syncInterval time.Duration // of --sync=relaxed, or 0
	shrink       int           // for machine.Machine
	floodBytes   int           // the size of a value in a flood, or 0
	smallQuota   bool
	syncTime     time.Duration // the longest that a healthy disk takes
	distance     time.Duration // the shortest round trip between members, or 0 if they are near
	flags        []string      // more flags for all servers
	features     []string      // the names of all these choices

	length       time.Duration // of the first era
	lull         time.Duration // the longest time between two rounds of faults
	longestFault time.Duration // in a round
	seams        []kind
	faults       []fault
	tasks        []event
	disasters    []event
}

// kind names a feature, a seam, a fault, a task or a disaster.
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

func always(*plan) bool       { return true }
func clustered(p *plan) bool  { return p.machines > 1 }
func backedUp(p *plan) bool   { return p.interval > 0 }
func single(p *plan) bool     { return !clustered(p) }
func relaxed(p *plan) bool    { return p.syncInterval > 0 }
func hasBackups(p *plan) bool { return backedUp(p) || p.snapshots }

// newPlan gives each row of the tables dice of its own. So the choices are independent, and a new row changes few plans.
func newPlan(seed uint64) *plan {
	d := newDice(seed, 0)
	p := &plan{size: pick(d, 1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 5), shrink: 1}
	p.witness = p.size == 2
	if p.machines = p.size; d.chance(15) && p.size < 5 {
		p.machines += 1 + p.size%2
	}
	if own := (kind{name: sharedLog}).dice(seed); own.chance(20) {
		size := pick(own, 1, 2, 2, 3, 3)
		p = &plan{shared: true, size: size, machines: size, shrink: 1}
	}
	p.syncTime = pick(d, syncTimes...)
	p.chooseFeatures(seed, features)
	pace := pick(d, time.Duration(1), 1, 1, 2, 2, 4)
	if single(p) {
		pace *= 2 // an idle single server costs next to nothing
	}
	p.length, p.lull, p.longestFault = pace*time.Minute, pace*4*time.Second, time.Minute
	p.seams = choose(seed, p, seams, pick(d, 0, 1, 2, 2, 3, 4))
	p.faults = choose(seed, p, faults, 2+d.intN(5))
	if seed >= firstAdviceSeed {
		return p
	}
	p.tasks = choose(seed, p, tasks, d.intN(4))
	count := pick(d, 0, 0, 0, 1, 1, 2, 3)
	if p.shared {
		count++ // much of package equals runs only then
	}
	if p.disasters = choose(seed, p, disasters, count); len(p.disasters) > 1 {
		p.length /= 3 // the eras only fill the time between disasters
	}
	if i := slices.Index(namesOf(p.disasters), clocksAhead); i >= 0 { // its wrong times would confuse the later ones
		last := len(p.disasters) - 1
		p.disasters[i], p.disasters[last] = p.disasters[last], p.disasters[i]
	}
	return p
}

var syncTimes = []time.Duration{time.Millisecond, 5 * time.Millisecond, 30 * time.Millisecond}

func (p *plan) chooseFeatures(seed uint64, table []feature) {
	for _, f := range table {
		needed := p.witness && f.name == "--peers"
		if own := f.dice(seed); p.takes(f.kind) && (own.chance(f.percent) || needed) {
			f.turnOn(p, own)
			p.features = append(p.features, f.name)
		}
	}
	if distant(p) {
		p.syncTime = min(p.syncTime, p.distance) // a slower disk would end the overlap
	}
}

// takes reports whether the plan may have a row of a table.
func (p *plan) takes(k kind) bool {
	return k.fits(p) && (!p.shared || slices.Contains(sharedLogRows, k.name))
}

// quota is that of the feature "small quota".
func (p *plan) quota() int { return max(40*p.floodBytes, 1_000_000) }

// shape names the plan's kind of store, at a size.
func (p *plan) shape(size int) string {
	if p.shared {
		return sharedLog
	}
	return shapes[size]
}

func (k kind) dice(seed uint64) *dice {
	return newDice(seed, uint64(crc32.ChecksumIEEE([]byte(k.name))))
}

// choose returns up to n rows of a table that fit the plan.
func choose[T interface{ about() kind }](seed uint64, p *plan, table []T, n int) []T {
	rank := map[string]uint64{}
	for _, row := range table {
		rank[row.about().name] = row.about().dice(seed).seed()
	}
	fitting := slices.DeleteFunc(slices.Clone(table), func(row T) bool { return !p.takes(row.about()) })
	slices.SortFunc(fitting, func(a, b T) int { return cmp.Compare(rank[a.about().name], rank[b.about().name]) })
	return fitting[:min(n, len(fitting))]
}

func rowsNamed[T interface{ about() kind }](table []T, names []string) []T {
	return slices.DeleteFunc(slices.Clone(table), func(row T) bool { return !slices.Contains(names, row.about().name) })
}

func namesOf[T interface{ about() kind }](table []T) (names []string) {
	for _, row := range table {
		names = append(names, row.about().name)
	}
	return names
}

// names lists all choices. The tasks and the disasters come last.
func (p *plan) names() []string {
	return slices.Concat([]string{p.shape(p.size)}, p.features, namesOf(p.seams), namesOf(p.faults), namesOf(p.tasks), namesOf(p.disasters))
}

func (p *plan) has(name string) bool { return slices.Contains(p.names(), name) }

func (p *plan) trueClocks() bool {
	return !p.has(clockJump) && !p.has(startInFuture) && !p.has(clocksAhead)
}

func (p *plan) String() string {
	return fmt.Sprintf("%s on %d machines; features %q; seams %q; faults %q; tasks %q; disasters %q",
		p.shape(p.size), p.machines, p.features, namesOf(p.seams), namesOf(p.faults), namesOf(p.tasks), namesOf(p.disasters))
}
