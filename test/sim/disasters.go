package sim

import (
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
)

const clocksAhead = "all clocks run ahead"

// disasters go beyond the fault model, so they happen between two eras. The store may go back, but only by the rules in
// internal/lineage/README.md. Each disaster ends where pasted remedies can make the store well.
var disasters = append([]event{
	{kind{"all disks are lost", backedUp}, (*world).loseAll},
	{kind{"all servers start without their data", leavesEvidence}, (*world).forgetAllMounts},
	{kind{"the first member starts alone without its data", grownByHand}, (*world).emptyFirstMember},
	{kind{"restore an earlier moment", backedUp}, (*world).restoreEarlier},
	{kind{"all disks go back", backedUp}, (*world).allGoBack},
	{kind{"any copies are put back", always}, (*world).putCopiesBack},
	{kind{"restore a snapshot", scheduled}, (*world).restoreSnapshot},
	{kind{"all disks go back behind a snapshot", scheduled}, (*world).goBackBehindSnapshot},
	{kind{"a copy uses the same backup", backedUp}, (*world).runCopy},
	{kind{clocksAhead, expiresByTrueClocks}, (*world).runAhead},
	{kind{"the only disk is damaged", single}, (*world).damageOnlyDisk},
	{kind{"a disk loses its last write", clustered}, (*world).loseLastWrite},
	{kind{"the majority is lost", redundant}, (*world).loseMajority},
	{kind{"the lost majority returns", selfManaged}, (*world).majorityReturns},
	{kind{"the majority goes back", selfManaged}, (*world).majorityGoesBack},
	{kind{"two volumes are swapped", selfManaged}, (*world).swapVolumes},
	{kind{"the image of a lone member returns", witnessed}, (*world).loneImageReturns},
	{kind{"copies from before the pair return", func(p *plan) bool { return witnessed(p) && !invited(p) }}, (*world).unpairedCopiesReturn},
	{kind{"the lone member is lost", witnessed}, (*world).loseLoneMember},
	{kind{"the first machine is emptied in a join", invited}, (*world).emptyFirstInJoin},
	{kind{"a backup is migrated", backedUp}, (*world).migrateBackup},
	{kind{"migrate from a snapshot", (*plan).trueClocks}, (*world).migrateSnapshot},
	{kind{"migrate a running store", always}, (*world).migrateLive},
	{kind{"a server in memory restarts", single}, (*world).restartInMemory},
	{kind{"an earlier member returns to founders", grownByHand}, (*world).foundAgain},
}, databaseDisasters...)

func selfManaged(p *plan) bool { return p.peers && redundant(p) }

func expiresByTrueClocks(p *plan) bool {
	return backedUp(p) && p.keepFor < time.Hour && !p.has(clockJump) && !p.has(startInFuture)
}

func (w *world) wipeAll() {
	w.tell("all disks are emptied")
	w.founded.Store(false)
	for _, n := range w.nodes {
		n.wipe()
		n.setFlags()
	}
}

func (w *world) loseAll() {
	safe := w.uploadedMark(w.members()...)
	last := w.mark(w.members()...)
	w.wipeAll()
	w.amidFaults(func() {
		if !w.plan.restoreIfEmpty {
			w.restore(newestDespiteLoss)
		}
		w.enableAll(w.servers())
	})
	w.settle()
	w.checkKept(promiseDurable, safe)
	w.checkRestored(w.record.Last(), last)
}

func (w *world) checkRestored(revision int64, seen mark) {
	w.mark(w.members()...) // members that have restored separately take the floor before their first write
	for _, n := range w.members() {
		w.checkState(n, revision)
		w.checkRaised(n, seen)
	}
}

// earlierRevision returns one of the last revisions of the era. A timeline begins with its first base, which faults may have delayed.
func (w *world) earlierRevision() int64 {
	last := w.record.Last()
	if revision := last - int64(w.dice.intN(int(min(last-w.record.First(), 10))+1)); w.backupHas(revision) {
		return revision
	}
	return last
}

func (w *world) restoreEarlier() {
	revision := w.record.Last()
	if !w.login.wanted.Load() && !w.plan.smallQuota && !w.mayHaveGaps() && !w.plan.has(setQuota) && w.plan.keepFor > time.Hour {
		revision = w.earlierRevision()
	}
	last := w.uploadedMark(w.members()...)
	w.wipeAll()
	w.amidFaults(func() {
		w.restore(fmt.Sprint("--to=", revision))
		w.enableAll(w.servers())
	})
	w.checkRestored(revision, last)
	if w.contents(w.nodes[0]).has(last) {
		w.fail(promiseMoments, "the restore of revision %d has %s", revision, last.key)
	}
}

// restore makes the data of a cluster whose servers are all disabled.
func (w *world) restore(flags ...string) {
	if w.plan.peers {
		w.restoreOn(w.firstPeer(), flags...)
		return
	}
	for _, n := range w.members() {
		w.restoreOn(n, flags...)
	}
}

func (w *world) restoreOn(n *node, flags ...string) {
	w.tell("$ keelson restore %v on %s", flags, n)
	w.await("the restore", func() error {
		err := w.tryRestore(n, flags...)
		if named := namedTimeline.FindStringSubmatch(fmt.Sprint(err)); named != nil && slices.Contains(flags, newestDespiteLoss) {
			return w.tryRestore(n, append(slices.Clone(flags), "--timeline="+named[1])...)
		}
		return err
	})
}

// newestDespiteLoss makes the operator choose the newest timeline if the restore refuses to pass over other data.
const newestDespiteLoss = "--to=latest"

// namedTimeline finds that timeline in the refusal, which names it first.
var namedTimeline = regexp.MustCompile(`(?s)timeline (\d+-[0-9a-f]+).*--timeline`)

func (w *world) tryRestore(n *node, flags ...string) error {
	n.wipe()
	dir := n.dataDir()
	_, err := w.keelson(slices.Concat([]string{"restore", "--yes", "--from=" + w.destination()}, w.dirFlags(dir), w.readerFlags(), w.identityFlags(n), flags)...)
	if err == nil && dir != n.dataDir() {
		return fmt.Errorf("%s has crashed during the restore", n)
	}
	return err
}

// images takes snapshots of disks. putBack disables those servers, and gives them the snapshots.
func (w *world) images(nodes []*node) (putBack func()) {
	dirs := map[*node]string{}
	for _, n := range nodes {
		dirs[n] = n.image()
	}
	return func() {
		w.tell("%v get old disk images", nodes)
		for _, n := range nodes {
			n.disable()
			n.insert(dirs[n])
		}
	}
}

// outlastRetention keeps writing until the backup has had time to remove all that may expire.
func (w *world) outlastRetention(nodes ...*node) {
	if w.plan.keepFor > time.Hour || w.dice.chance(50) {
		return
	}
	for range 10 {
		time.Sleep(w.plan.keepFor / 4)
		w.mark(nodes...)
	}
}

// runAhead restarts the servers in the future, when only the retention still protects a moment: the backup has a newer base.
func (w *world) runAhead() {
	expires := time.Now().Add(w.plan.keepFor)
	kept := w.uploadedMark(w.members()...)
	for range 3 {
		time.Sleep(w.plan.keepFor / 5)
		w.mark(w.members()...)
	}
	w.tell("all servers start in the future")
	defer w.startInFuture(nil)()
	w.mark(w.members()...)
	for ; time.Now().Before(expires); time.Sleep(20 * time.Second) {
		if !w.backupHas(kept.revision) {
			w.fail(promiseMoments, "revision %d was removed %v before its time", kept.revision, time.Until(expires))
		}
	}
}

func (w *world) allGoBack() {
	putBack := w.images(w.servers())
	buried := w.uploadedMark(w.members()...)
	timeline := w.awaitUpload(buried.revision)
	putBack()
	w.amidFaults(func() {
		w.enableAll(w.servers())
		if w.dice.chance(70) {
			w.mark(w.members()...)
		}
	})
	w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
	w.checkWentBack(buried, w.members()...)
	w.outlastRetention(w.members()...)
	if w.dice.chance(40) {
		w.restartAll()
	}
	w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
	if w.dice.chance(40) {
		return
	}
	last := w.uploadedMark(w.members()...)
	w.wipeAll()
	if w.plan.restoreIfEmpty {
		w.enableAll(w.servers())
		w.awaitReport(promiseNoSilentLoss, w.nodes, condition.NewerBackup)
		w.wipeAll()
	}
	if w.tryRestore(w.firstPeer()) == nil {
		w.fail(promiseNoSilentLoss, "a restore has chosen between %s and %s without a word", buried.key, last.key)
	}
	w.restore("--timeline=" + timeline)
	w.enableAll(w.servers())
	w.checkKept(promiseNoSilentLoss, buried)
	w.checkRestored(w.record.Last(), last)
}

// runCopy starts a second server with the flags of production: an empty one, a restored one, or a clone.
func (w *world) runCopy() {
	twin := w.newNode(-1, "copy", false)
	defer twin.wipe()
	if w.plan.restoreIfEmpty && w.dice.chance(40) {
		if w.dice.chance(50) { // otherwise the store is idle
			defer background(func() { _, _ = w.tryMark(w.nodes[0]) }, w.plan.interval)()
		}
		time.Sleep(3 * w.plan.interval)
		w.tell("an empty server is started")
		twin.enable()
		w.awaitReport(promiseOneHistory, []*node{twin}, condition.BackupInUse)
		if within(5*time.Minute, func() bool { return twin.store() != nil }) {
			w.fail(promiseOneHistory, "%s has restored the backup of a store that runs", twin)
		}
		twin.wipe()
		return
	}
	if !clustered(w.plan) && w.dice.chance(50) {
		w.tell("a is cloned")
		twin.insert(w.nodes[0].image())
	} else {
		w.restoreOn(twin, newestDespiteLoss)
	}
	twin.enable()
	w.checkState(twin, w.record.Last())
	stop := background(func() {
		w.mark(twin)
		w.mark(w.members()...)
	}, 15*time.Second)
	w.awaitReport(promiseOneHistory, w.nodes, condition.BackupRival)
	w.awaitReport(promiseOneHistory, []*node{twin}, condition.BackupRival)
	stop()
	reached := w.uploadedMark(twin)
	twin.wipe()
	last := w.uploadedMark(w.members()...)
	w.checkKept(promiseDurable, last)
	w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
	if lead := reached.revision - last.revision; lead > 0 && lead < lineage.UnattendedDistance/2 {
		w.tell("the copy has ended just ahead of the store, so the next start must raise the revision")
		w.nodes[0].shutDown()()
		w.mark(w.nodes[0])
		w.checkRaised(w.nodes[0], reached)
	}
}

// damageOnlyDisk flips a bit. The server may refuse, but must not serve wrong data. A repair must show clients what it has lost.
func (w *world) damageOnlyDisk() {
	n := w.nodes[0]
	last := w.mark(n)
	release := n.shutDown()
	n.flipBit(pick(w.dice, databaseFile, databaseFile, raftLogFiles))
	release()
	time.Sleep(10 * time.Second)
	if _, err := w.tryContents(n); err == nil {
		w.checkState(n, w.record.Last())
		w.checkKept(promiseDurable, last)
	}
	n.disable()
	repair := append([]string{"repair", "--apply"}, w.dirFlags(n.dataDir())...)
	if backedUp(w.plan) {
		repair = slices.Concat(repair, w.readerFlags(), []string{"--from=" + w.destination()})
	}
	w.tell("$ keelson repair --apply")
	if out, err := w.keelson(repair...); err != nil {
		w.failAndAudit(promiseProgress, "%v %s", err, out)
	}
	n.damaged.Store(false)
	n.enable()
	if w.contents(n).Header.Revision > last.revision+1000 {
		w.checkRaised(n, last)
		w.checkNothingInvented(n, w.contents(n))
		time.Sleep(time.Minute) // the server may report buried writes after its first listing
		return
	}
	w.checkState(n, w.record.Last())
	w.checkKept(promiseNoSilentLoss, last)
}
