package sim

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// This file has the tasks and the disaster that need --pki-dir.

const (
	pathFirstWaits = "check: the emptied first machine waits, because another was admitted"
)

// evictAndRejoin evicts any machine, perhaps the leader or the first. It returns with new keys, as the last of the list.
func (w *world) evictAndRejoin() {
	n := w.victimOfTampering()
	others := without(w.members(), n)
	w.evict(n, others)
	w.switchOff(n)
	w.join(n, others)
	w.awaitWhole()
}

// powerOff disables a member that the cluster can do without.
func (w *world) powerOff(n *node) {
	if w.isPair() {
		defer w.takeOut(n, func() {})()
	}
	n.disable()
}

// joinInPlace lets a new machine join under the name of one that is off.
func (w *world) joinInPlace(n *node, among []*node) {
	w.tell("%s is destroyed with its keys", n)
	key := w.directory(n).KeyID()
	n.destroy()
	w.join(n, among)
	w.granted.evict(key)
}

// replaceMachine often lets the old machine come back afterwards, at the same address.
func (w *world) replaceMachine() {
	n := w.victimOfTampering()
	w.powerOff(n)
	old := n.image()
	w.joinInPlace(n, without(w.members(), n))
	w.awaitWhole()
	if w.dice.chance(30) {
		return
	}
	w.powerOff(n)
	successor := n.image()
	w.tell("the old machine %s comes back", n)
	n.insertAll(old)
	n.enable()
	w.await("the old machine's report of its eviction", func() error {
		evicted := n.reports(condition.Evicted)
		if c, err := w.tryContents(n); err == nil {
			w.fail(promiseEvicted, "the old machine %s serves revision %d", n, c.Header.Revision)
		}
		if !evicted {
			return fmt.Errorf("%s does not report it", n)
		}
		return nil
	})
	w.tell("the new machine %s comes back", n)
	n.disable()
	n.insertAll(successor)
	n.enable()
	w.awaitWhole()
}

// missChange keeps a member down while a spare joins, is evicted, or both. In a cluster of five, another machine is also replaced.
func (w *world) missChange() {
	absent, spare := w.victim(), w.newNode(-1, "spare", true)
	defer spare.conn.Close()
	others := without(w.members(), absent)
	steps := []func(){
		func() { w.join(spare, others) },
		func() { w.evict(spare, others) },
	}
	first := w.dice.intN(2)
	last := max(first, w.dice.intN(2))
	for i, step := range steps {
		if i == first {
			w.tell("%s loses its power", absent)
			absent.disable()
		}
		if step(); i != last {
			continue
		}
		w.revoke(others, w.issue(others))
		if len(others) > 3 {
			n := pick(w.dice, others...)
			w.joinInPlace(n, without(others, n))
		}
		w.tell("%s returns", absent)
		absent.enable()
		w.awaitWhole()
		w.awaitOneRecord(w.members())
	}
	w.switchOff(spare)
}

// issue makes a certificate for a new client.
func (w *world) issue(among []*node) *certified {
	c := &certified{dir: w.newDir()}
	c.name = "client-" + filepath.Base(c.dir)
	w.tell("$ keelson cert issue %s", c.name)
	w.await("a client's certificate", func() error {
		_, err := w.administer(among, fmt.Sprintf("cert issue %s --out=%s", c.name, c.dir))
		return err
	})
	w.granted.clients = append(w.granted.clients, c)
	return c
}

// announce repeats a command until it prints a text. Its exit code does not count, because a machine may be unable to confirm the change.
func (w *world) announce(among []*node, line string, texts ...string) {
	w.tell("$ keelson %s", line)
	w.await("a command", func() error {
		out, err := w.administer(among, line)
		if slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(out, text) }) {
			return nil
		}
		return fmt.Errorf("it prints %q: %v", out, err)
	})
}

func (w *world) revoke(among []*node, c *certified) {
	w.announce(among, "cert revoke "+c.name, "Revoked ")
	c.ended = true
}

// rotateCA sometimes replaces a machine between the two steps.
func (w *world) rotateCA() {
	w.awaitWhole()
	w.issue(w.members())
	w.announce(w.members(), "cert rotate-ca", "A new CA signs")
	old := slices.Clone(w.granted.clients)
	w.issue(w.members())
	w.revoke(w.members(), w.issue(w.members()))
	if w.dice.chance(30) {
		w.replaceMachine()
	}
	w.dice.sleep(10 * time.Second)
	w.announce(w.members(), "cert rotate-ca --finish --force", "The old CA is no longer trusted", "No rotation is under way")
	for _, c := range old {
		c.ended = true
	}
}

// emptyFirstInJoin starts the first machine without its data while it is cut off, at any moment of the cluster's growth. Once another
// machine has been admitted, it must not restore a cluster. It must never found an empty one.
func (w *world) emptyFirstInJoin() {
	w.resizeTo(1)
	first, size := w.nodes[0], w.plan.sizes()[1]
	newcomers := w.nodes[1:size]
	var uploaded mark
	if w.plan.restoreIfEmpty {
		uploaded = w.uploadedMark(first)
	}
	kept := w.mark(first)
	each(newcomers, func(n *node) { n.admitted.Store(false) })
	admitted := func() bool { return slices.ContainsFunc(newcomers, func(n *node) bool { return n.admitted.Load() }) }

	calm, repair := w.disturb(), func() {}
	if system := first.drives[0]; w.dice.chance(40) {
		w.tell("the disk with the --pki-dir of %s is full", first)
		first.setFree(system, 0)
		repair = func() { first.makeRoom(system) }
	}
	var operator sync.WaitGroup
	operator.Go(func() { w.changeMachines(size) })
	within(pick(w.dice, w.dice.upTo(time.Second), w.dice.upTo(10*time.Second), time.Minute, time.Minute), admitted)
	w.dice.sleep(0, 300*time.Millisecond, 5*time.Second)

	w.tell("%s is cut off, and starts with an empty disk", first)
	meet := w.isolate(first)
	w.withinWrite(first, func() { first.change(func() { first.disabled = true }); first.crash(simdisk.PowerCut)() })
	repair()
	w.founded.Store(false)
	putBack := w.images([]*node{first})
	first.wipe()
	first.enable()
	switch begins := within(2*time.Minute, func() bool { return first.store() != nil }); {
	case begins && admitted():
		w.fail(promiseOneHistory, "%s begins a second cluster, although another machine was admitted to the first", first)
	case begins && !w.plan.restoreIfEmpty:
		w.fail(promiseNoEmptyStore, "%s has begun an empty store", first)
	case begins: // no other machine has ever had the data, so it restores its backup
		if !w.contents(first).has(uploaded) {
			w.fail(promiseNoEmptyStore, "%s has begun a store without %s of its backup", first, uploaded.key)
		}
	case admitted():
		w.reach(pathFirstWaits)
	}
	if _, err := w.tryMark(newcomers[0]); err != nil { // the others cannot do without its data
		putBack()
		first.enable()
	}
	w.founded.Store(true)
	meet()
	calm()
	operator.Wait()
	w.settle()
	w.checkKept(promiseDurable, kept)
}
