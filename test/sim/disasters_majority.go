package sim

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
)

// loss describes a cluster of which one member is left.
type loss struct {
	survivor *node
	lost     []*node // disabled, but with their data
	// kept is the survivor's last mark, and last that of the others. They may be the same.
	kept, last mark
}

func (w *world) leaveOne() *loss {
	l := &loss{survivor: w.victim()}
	l.lost = without(w.members(), l.survivor)
	l.kept = w.mark(l.survivor)
	l.last = l.kept
	w.checkKept(promiseDurable, l.kept)
	if w.dice.chance(60) {
		w.tell("%s is cut off", l.survivor)
		defer w.isolate(l.survivor)()
		l.last = w.mark(l.lost...)
		if backedUp(w.plan) {
			w.awaitUpload(l.last.revision)
		}
	}
	w.tell("%v lose their power", l.lost)
	each(l.lost, (*node).disable)
	return l
}

// noteKept waits until the survivor serves, and finds out whether it has the last mark after all. The end of its cut can deliver what
// the others had sent before they lost their power.
func (w *world) noteKept(l *loss) {
	if w.contents(l.survivor).get(l.last.key) != nil {
		l.kept = l.last
	}
}

// recoverFrom orders the survivor to go on alone. It must ask first if the backup is newer.
func (w *world) recoverFrom(l *loss) {
	args := []string{"member", "recover"}
	w.tell("$ keelson member recover on %s", l.survivor)
	accepted := false // a second recovery would supersede the servers that have joined meanwhile
	w.await("the recovery", func() error {
		if _, err := w.tryContents(l.survivor); err == nil || accepted {
			return err
		}
		_, err := w.keelson(append(args, "--data-dir="+l.survivor.dataDir())...)
		if accepted = err == nil; !accepted && unless(err, "--accept-loss") == nil {
			args = append(args[:2], "--accept-loss")
		}
		return errors.Join(err, errors.New("the survivor does not serve"))
	})
	w.noteKept(l)
	if l.last != l.kept && backedUp(w.plan) && !slices.Contains(args, "--accept-loss") {
		w.fail(promiseNoSilentLoss, "%s has recovered without a word, although only the backup has %s", l.survivor, l.last.key)
	}
}

// forceNewCluster follows docs/emergencies/no-leader.md.
func (w *world) forceNewCluster(l *loss) {
	w.tell("%s is started with --force-new-cluster", l.survivor)
	l.survivor.setFlags("--force-new-cluster", "--force-new-cluster-bump-revision=1000000000")
	l.survivor.shutDown()()
	w.noteKept(l)
	l.survivor.setFlags()
	l.survivor.shutDown()()
	members := []*node{l.survivor}
	for _, n := range l.lost {
		members = append(members, n)
		w.addTo(members, n)
	}
}

func (w *world) checkRecovered(l *loss) {
	w.checkState(l.survivor, w.record.Last())
	w.checkRaised(l.survivor, l.last)
	if l.last != l.kept && backedUp(w.plan) {
		w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
	}
}

func (w *world) loseMajority() {
	l := w.leaveOne()
	empty := without(w.servers(), l.survivor)
	each(empty, (*node).wipe)
	if !w.plan.peers {
		w.amidFaults(func() { w.forceNewCluster(l) })
	} else {
		w.amidFaults(func() {
			if w.dice.chance(50) {
				w.tell("%s is cut off", l.survivor)
				defer w.isolate(l.survivor)()
			}
			w.enableAll(empty[pick(w.dice, 0, 0, 1):])
			w.dice.sleep(time.Minute)
		})
		w.checkSilent(w.nodes, "the majority is lost")
		w.amidFaults(func() { w.recoverFrom(l) })
		w.enableAll(empty)
	}
	w.checkRecovered(l)
	w.checkKept(promiseDurable, l.kept)
}

// checkSilent demands that the servers answer no linearizable read.
func (w *world) checkSilent(nodes []*node, why string) {
	for _, n := range nodes {
		if c, err := w.tryContents(n); err == nil {
			w.fail(promiseOneHistory, "%s serves revision %d, although %s", n, c.Header.Revision, why)
		}
	}
}

func (w *world) majorityReturns() {
	l := w.leaveOne()
	known := w.witnessRecords()
	w.amidFaults(func() { w.recoverFrom(l) })
	w.checkRecovered(l)
	recovered := w.mark(l.survivor)
	if w.dice.chance(50) {
		w.tell("%v return, but do not reach %s", l.lost, l.survivor)
		meet := w.separate(l.lost...)
		w.enableAll(l.lost)
		w.markApart(l, known)
		w.tell("both sides meet")
		meet()
	} else {
		w.enableAll(l.lost)
		for range 20 {
			w.checkNoneLacks(recovered)
			time.Sleep(500 * time.Millisecond)
		}
	}
	w.amidFaults(func() {})
	time.Sleep(writeBound)
	w.checkNoneLacks(recovered)
	if l.last != l.kept {
		if w.dice.chance(50) {
			each(l.lost, (*node).disable)
			w.enableAll(l.lost)
		}
		w.awaitReport(promiseNoSilentLoss, l.lost, condition.Superseded)
		w.awaitReport(promiseNoSilentLoss, []*node{l.survivor}, condition.RivalCluster)
		w.checkNoneLacks(recovered)
	}
	w.settle()
	w.checkKept(promiseDurable, l.kept, recovered)
}

// markApart demands that the old majority writes, unless the witness tells it of the recovery (see drivers/raft/PAIR.md).
// Only a record can do that which is not among those known before the recovery.
func (w *world) markApart(l *loss, known []string) {
	if !w.plan.witness {
		l.last = w.mark(l.lost...)
		return
	}
	w.await(fmt.Sprint("a write by ", l.lost), func() error {
		told := slices.ContainsFunc(w.witnessRecords(), func(name string) bool { return !slices.Contains(known, name) })
		if told && slices.ContainsFunc(l.lost, func(n *node) bool { return n.reports(condition.Superseded) }) {
			return nil
		}
		m, err := w.tryMark(pick(w.dice, l.lost...))
		if err == nil {
			w.tell("%v acknowledge %s at revision %d", l.lost, m.key, m.revision)
			l.last = m
		}
		return err
	})
}

// checkNoneLacks demands that each server that answers has the mark.
func (w *world) checkNoneLacks(m mark) {
	for _, n := range w.nodes {
		if c, err := w.tryContents(n); err == nil && !c.has(m) {
			w.fail(promiseOneHistory, "%s serves a history without %s, and reaches the other side", n, m.key)
		}
	}
}

// majorityGoesBack leaves the newest writes on one member alone. They must come back, or be reported.
func (w *world) majorityGoesBack() {
	keeper := w.victim()
	others := without(w.members(), keeper)
	putBack := w.images(others)
	newest := w.mark(keeper)
	keeper.change(func() { keeper.disabled = true })
	keeper.shutDown()()
	putBack()
	w.enableAll(others)
	if w.dice.chance(70) {
		w.mark(others...)
	}
	w.enableAll([]*node{keeper})
	alarms := []condition.Name{condition.Superseded, condition.DamagedMember, condition.RivalCluster}
	err := w.eventually(progressBound, func() error {
		c, _ := w.tryContents(others[0])
		if c.has(newest) || slices.ContainsFunc(w.nodes, func(n *node) bool { return n.reports(alarms...) }) {
			return nil
		}
		return fmt.Errorf("%s had %s, but the cluster lacks it, and no member says so", keeper, newest.key)
	})
	if err != nil {
		w.fail(promiseNoSilentLoss, "%v", err)
	}
	if c, err := w.tryContents(others[0]); err == nil && !c.has(newest) {
		if keeper.reports(condition.Superseded) {
			time.Sleep(progressBound / 4) // the leader surveys it
			w.checkWentBack(newest, others...)
		}
		w.replace(keeper)
	}
}

func (w *world) swapVolumes() {
	a := w.victim()
	b := pick(w.dice, without(w.members(), a)...)
	kept := w.mark(w.members()...)
	swap := func() {
		w.tell("%s and %s swap their volumes", a, b)
		a.disable()
		b.disable()
		ofA, ofB := a.image(), b.image()
		a.insert(ofB)
		b.insert(ofA)
		w.enableAll([]*node{a, b})
	}
	w.amidFaults(swap)
	w.awaitReport(promiseOneHistory, []*node{a}, condition.WrongVolume)
	w.checkSilent([]*node{a, b}, "it has another member's volume")
	w.amidFaults(swap)
	w.checkKept(promiseDurable, kept)
}

// loseLastWrite destroys the end of a member's Raft log, which had a write of a bare majority. That member then meets only those that
// lack the write. It must not help them to go on, for as long as it abstains. In a pair it must wait for its partner.
func (w *world) loseLastWrite() {
	n := w.victimOfTampering()
	others := shuffled(w.dice, without(w.members(), n))
	behind, keepers := others[:len(others)/2], others[len(others)/2:]
	w.await("the lead of "+keepers[0].name, func() error {
		if err := w.tryMoveLeader(keepers[0]); err != nil {
			return err
		}
		if time.Sleep(5 * time.Second); !keepers[0].leads() { // a member hands the lead on for a while after its disk has failed
			return fmt.Errorf("%s no longer leads", keepers[0])
		}
		return nil
	})
	w.awaitWhole()
	meet := w.separate(behind...)
	key := fmt.Sprint(markPrefix, w.marks.Add(1))
	value := bytes.Repeat([]byte(key), 300) // it fills several sectors
	w.logInAgain(keepers[0])
	resp, err := call(pb.NewKVClient(keepers[0].conn).Put, &pb.PutRequest{Key: []byte(key), Value: value})
	if w.isFull(err) {
		meet()
		return
	} else if err != nil {
		w.failAndAudit(promiseMajority, "only %v are away, but %v", behind, err)
	}
	w.tell("all lose their power, and %s the last sector of %s", n, key)
	each(w.members(), (*node).disable)
	meet()
	n.loseSector(value[:20*len(key)])
	each(append(slices.Clone(behind), n), (*node).enable)
	if time.Sleep(2800 * time.Millisecond); w.isPair() {
		time.Sleep(10 * time.Second)
	} else {
		n.disable()
	}
	each(keepers, (*node).enable)
	if !w.isPair() {
		w.mark(others...)
	}
	n.enable()
	w.awaitWhole()
	w.checkKept(promiseDurable, mark{key, resp.Header.Revision})
}
