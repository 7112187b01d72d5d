package sim

import (
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
)

// This disaster puts earlier copies of any disks back. Its model has the marks that the store had, and knows who else has them. It uses
// only the names in the bucket, and never the lineage.

const (
	pathLossShown   = "check: a copy is put back, and something shows the loss"
	pathNothingLost = "check: a copy is put back, and nothing is lost"
)

// diskCopy is an image of a server's disks.
type diskCopy struct {
	dir string
	// sent is the number of marks that had been sent by then. pact is the pact that the member held, and had not claimed.
	sent int64
	pact string
}

// copies is one run of the disaster.
type copies struct {
	*world
	earlier map[*node][]diskCopy
	pacts   map[*node]string // as in diskCopy, when each server was last seen
	// oldEnds and oldNames were in the bucket before. They may be of another history.
	oldEnds  []drivers.End
	oldNames []string

	had   []mark // the marks of this disaster that the store had before it went back
	shown evidence
	// minority is set if most members have kept their disks. left is a member of a pair that has not seen the last writes.
	minority bool
	left     *node
	// revived is set once a superseded member has recovered.
	revived bool

	mu      sync.Mutex
	certain string // the first report of a certain loss
}

// evidence has the highest revision that each kind of backup, and a member that keeps its disks, has of the store's former history.
// witness is set if the pact of both copies was used since.
type evidence struct {
	timeline, snapshot, peer int64
	witness                  bool
}

var (
	memberAlarms = []condition.Name{condition.Superseded, condition.DamagedMember, condition.RivalCluster}
	certainLoss  = regexp.MustCompile(`, which (this store|the other history) lacks|has writes that the cluster lacks`)
)

func (c *copies) note(text string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.certain == "" && certainLoss.MatchString(text) {
		c.certain = text
	}
}

func (w *world) putCopiesBack() {
	if w.plan.invitations && w.plan.witness {
		w.pairUp() // a later resize would bring machines that have no copies
	}
	w.mark(w.members()...)
	c := &copies{world: w, earlier: map[*node][]diskCopy{}, pacts: map[*node]string{}, oldNames: w.placeNames()}
	if backedUp(w.plan) {
		for t := range w.timelines {
			c.oldEnds = append(c.oldEnds, t.End())
		}
	}
	before := w.marks.Load()
	c.liveOn()
	c.had = marksAfter(w.contents(without(w.members(), c.left)[0]), before)
	lastSent := w.marks.Load()
	current, quiet := c.goBack()

	w.copies.Store(c)
	defer w.copies.Store(nil)
	c.restart()
	c.observe()
	if !c.makeWhole() {
		w.copies.Store(nil)
		c.returnTo(current)
		return
	}
	now := w.contents(w.nodes[0])
	if gone := c.gone(now); len(gone) > 0 && c.minority {
		w.fail(promiseDurable, "most members have kept their disks, but the remedies have lost %s", gone[0].key)
	} else if len(gone) > 0 {
		c.demandBackupAlarms(gone[0])
	} else if quiet && int64(len(marksAfter(now, lastSent))) == w.marks.Load()-lastSent {
		c.forbidCertainLoss()
	}
	c.trustDisks()
}

// trustDisks ends the excuse for old and damaged files. A spare would keep those until it joins, so it gets empty disks.
func (c *copies) trustDisks() {
	for _, spare := range without(c.servers(), c.members()...) {
		spare.wipe()
		spare.enable()
	}
	each(c.members(), func(n *node) { n.damaged.Store(false) })
}

// marksAfter returns the marks of a store that were sent after so many others, by their revisions.
func marksAfter(c contents, sent int64) (all []mark) {
	for _, kv := range c.GetKvs() {
		var number int64
		if _, err := fmt.Sscanf(string(kv.Key), markPrefix+"%d", &number); err == nil && number > sent {
			all = append(all, mark{string(kv.Key), kv.ModRevision})
		}
	}
	slices.SortFunc(all, func(a, b mark) int { return int(a.revision - b.revision) })
	return all
}

// gone returns the marks that a store has lost.
func (c *copies) gone(now contents) []mark {
	return slices.DeleteFunc(slices.Clone(c.had), now.has)
}

// liveOn copies all disks now and then, while the store goes on. In some runs no client writes.
func (c *copies) liveOn() {
	write := func(nodes ...*node) { c.mark(nodes...) }
	if c.dice.chance(30) {
		write = func(...*node) {}
	}
	steps := []func(){
		func() { time.Sleep(70 * time.Second) }, // leases expire, and a snapshot is due
		func() { pick(c.dice, c.members()...).shutDown()() },
		func() { c.inject(pick(c.dice, suddenPowerCut, suddenKill), c.oftenLeader(c.members()), func() {}) },
	}
	if c.plan.peers && !c.plan.invitations && len(c.plan.sizes()) > 1 {
		steps = append(steps, c.resize)
	}
	if c.plan.witness {
		steps = append(steps, func() {
			n, partner := c.pairUp()
			defer c.takeOut(n, func() {})()
			c.copyAll()
			write(partner)
		})
	}
	for range 1 + c.dice.intN(4) {
		c.copyAll()
		write(c.members()...)
		pick(c.dice, steps...)()
		c.awaitWhole()
	}
	if c.plan.witness && c.dice.chance(40) {
		n, partner := c.pairUp()
		release := c.takeOut(n, c.copyAll)
		n.disable()
		release()
		c.left = n
		write(partner)
	}
	c.dice.sleep(0, 10*time.Second, 70*time.Second)
}

func (c *copies) copyAll() {
	c.tell("all disks are copied")
	for _, n := range c.servers() {
		side, dir := n.side(), n.image()
		if c.pacts[n] = ""; side == n.side() && side.MayClaim() && side.Pact.Token == "" {
			c.pacts[n] = side.Pact.ID
		}
		c.earlier[n] = append(c.earlier[n], diskCopy{dir, c.marks.Load(), c.pacts[n]})
	}
}

// goBack stops all servers, and gives some of them earlier copies. It returns copies of the present disks, and reports whether the
// earlier ones have all marks.
func (c *copies) goBack() (current map[*node]string, quiet bool) {
	chosen := shuffled(c.dice, c.servers())
	if c.dice.chance(50) {
		chosen = chosen[:1+c.dice.intN(len(chosen))]
	}
	for _, n := range without(c.members(), chosen...) {
		if c.left == nil && c.dice.chance(70) { // after a crash a member does not know how much of its Raft log is committed
			c.shown.peer = c.contents(n).Header.Revision
			n.change(func() { n.disabled = true })
			n.shutDown()()
		}
		if c.shown.peer != 0 {
			break // the others may be no majority now
		}
	}
	each(c.servers(), (*node).disable)
	current, quiet = map[*node]string{}, true
	round, together := c.dice.intN(len(c.earlier[c.nodes[0]])), c.dice.chance(70)
	var pacts []string
	for _, n := range c.servers() {
		current[n] = n.image()
		n.damaged.Store(true)
		if !slices.Contains(chosen, n) {
			if n == c.left {
				pacts = append(pacts, c.pacts[n])
			}
			continue
		}
		if !together {
			round = c.dice.intN(len(c.earlier[n]))
		}
		old, insert := c.earlier[n][round], n.insert
		c.tell("%s gets copy %d of its disks", n, round+1)
		if c.plan.walDir && c.dice.chance(15) {
			old.pact, insert = "", n.insertOne
		}
		insert(old.dir)
		pacts, quiet = append(pacts, old.pact), quiet && old.sent == c.marks.Load()
	}
	c.shown.witness = len(pacts) == 2 && len(c.nodes) == 2 && pacts[0] != "" && pacts[0] == pacts[1] && c.hasRecord(pacts[0], 2)
	c.minority = c.plan.peers && 2*len(without(c.members(), chosen...)) > len(c.members()) && len(c.members()) > 2
	c.listBackups()
	return current, quiet
}

func (c *copies) listBackups() {
	for _, name := range c.placeNames() {
		if b, ok := destination.ParseSnapshotName(path.Base(name)); ok && !slices.Contains(c.oldNames, name) {
			c.shown.snapshot = max(c.shown.snapshot, b.Revision)
		}
	}
	if !backedUp(c.plan) {
		return
	}
	for t := range c.timelines {
		if t.Head() != nil && !slices.Contains(c.oldEnds, t.End()) {
			c.shown.timeline = max(c.shown.timeline, t.Head().Last.Revision)
		}
	}
}

// restart often lets the old copies take writes before they can list the bucket.
func (c *copies) restart() {
	var cuts ends
	defer func() { cuts.all() }()
	cut := c.dice.chance(50)
	for _, n := range c.servers() {
		if cut {
			cuts = append(cuts, c.cutFromPlace(n))
		}
		if c.plan.has(clockJump) && c.dice.chance(50) {
			c.jumpClock(n)
		}
	}
	c.amidFaults(func() { c.enableAll(c.servers()) })
	c.dice.sleep(20 * time.Second)
	for range pick(c.dice, 0, 2, 8) {
		_, _ = c.tryMark(pick(c.dice, c.members()...)) // there may be no leader
	}
	if c.dice.chance(30) {
		pick(c.dice, c.members()...).shutDown()()
	}
}

// observe looks at what is served before the operator does anything.
func (c *copies) observe() {
	time.Sleep(writeBound)
	var histories [][]mark
	for _, n := range c.servers() {
		now, err := c.tryContents(n)
		if err != nil { // only a call shows the client that the power cut has broken its connection
			time.Sleep(2 * time.Second)
			now, err = c.tryContents(n)
		}
		if err != nil {
			continue
		}
		shownByWitness := c.shown.witness && !c.plan.has(emptiedWitness)
		if gone := c.gone(now); len(gone) > 0 && (shownByWitness || c.shown.peer >= gone[0].revision) {
			c.reach(pathLossShown)
			c.demandMemberAlarm(promiseNoSilentLoss, fmt.Sprintf("%s serves without %v, in spite of %+v", n, gone[0], c.shown))
		}
		if histories = append(histories, marksAfter(now, 0)); !slices.Equal(histories[0], histories[len(histories)-1]) {
			c.demandMemberAlarm(promiseOneHistory, n.name+" serves other marks than an earlier server")
		}
	}
}

// demandMemberAlarm demands a condition that lasts. Without --peers, a server that keeps refusing its data counts too.
func (c *copies) demandMemberAlarm(promise, trouble string) {
	exits := func() (sum int64) {
		each(c.servers(), func(n *node) { sum += n.exits.Load() })
		return sum
	}
	before := exits()
	err := c.eventually(progressBound, func() error {
		if !c.plan.peers && exits() > before || slices.ContainsFunc(c.nodes, func(n *node) bool { return n.reports(memberAlarms...) }) {
			return nil
		}
		return errors.New(trouble + ", and nobody says so")
	})
	if err != nil {
		c.fail(promise, "%v", err)
	}
}

func (c *copies) demandBackupAlarms(lost mark) {
	if c.revived { // the operator has given up the writes of another history
		return
	}
	for name, revision := range map[condition.Name]int64{condition.BuriedWrites: c.shown.timeline, condition.BuriedSnapshot: c.shown.snapshot} {
		if revision >= lost.revision {
			c.reach(pathLossShown)
			c.awaitReport(promiseNoSilentLoss, c.nodes, name)
			c.mark(c.members()...)
			c.checkCompacted(c.nodes[0], lost)
		}
	}
}

func (c *copies) forbidCertainLoss() {
	c.reach(pathNothingLost)
	time.Sleep(2 * time.Minute) // all have listed the bucket
	c.mu.Lock()
	certain := c.certain
	c.mu.Unlock()
	if certain != "" {
		c.fail(promiseNoFalseAlarm, "no write is lost, but a server says: %s", certain)
	}
}

// makeWhole follows the remedies of the members, and none of the backups. It reports whether that was enough.
func (c *copies) makeWhole() bool {
	if c.minority {
		c.await("all members", c.mendMembers)
	}
	return c.eventually(3*writeBound, c.mendMembers) == nil
}

// mendMembers returns nil if the cluster is whole. Otherwise it does what an operator would do next.
func (c *copies) mendMembers() error {
	err := c.isWhole()
	if err == nil && slices.ContainsFunc(c.nodes, func(n *node) bool { return n.reports(condition.Superseded) }) {
		err = errors.New("a spare is superseded") // it was a member when the copies were made
	}
	resize := func() error {
		_, failed := c.keelson("member", "resize", fmt.Sprint(c.size.Load()))
		return failed
	}
	if err == nil && c.plan.peers && !c.plan.invitations { // the copies may want another size, and a spare may be about to join
		if err = resize(); err == nil {
			err = c.isWhole()
		}
	}
	if err == nil || !c.plan.peers {
		return err
	}
	if slices.ContainsFunc(c.nodes, (*node).leads) {
		return errors.Join(err, resize(), c.acceptMembersLosses())
	}
	time.Sleep(20 * time.Second) // an election may be under way
	for _, n := range shuffled(c.dice, c.nodes) {
		superseded := n.reports(condition.Superseded)
		if _, failed := c.keelson("member", "recover", "--accept-loss", "--data-dir="+n.dataDir()); failed == nil {
			c.tell("$ keelson member recover --accept-loss on %s", n)
			c.revived = c.revived || superseded
			break
		}
	}
	return err
}

func (c *copies) acceptMembersLosses() error {
	return c.attendWaiting(condition.Superseded, condition.DamagedMember)
}

// returnTo gives all servers the disks that they had before.
func (c *copies) returnTo(current map[*node]string) {
	c.tell("all servers get their former disks")
	each(c.servers(), (*node).disable)
	for n, dir := range current {
		n.insert(dir)
	}
	c.enableAll(c.servers())
	c.await("all members", c.mendMembers)
	c.checkKept(promiseDurable, c.had...)
	c.trustDisks()
}
