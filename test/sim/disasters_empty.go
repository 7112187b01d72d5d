package sim

import (
	"slices"
	"time"
)

// These disasters start servers without their data, and without an operator who restores. No empty store may then serve.

// leavesEvidence reports whether something outlasts the loss of all data, and no server restores by itself.
func leavesEvidence(p *plan) bool {
	return (backedUp(p) || scheduled(p) || invited(p)) && !p.restoreIfEmpty
}

func grownByHand(p *plan) bool { return redundant(p) && !p.peers }

// demandNoStore watches servers that have no data for a while, amid faults.
func (w *world) demandNoStore(nodes ...*node) {
	w.amidFaults(func() {
		w.enableAll(nodes)
		if within(2*time.Minute, func() bool { return slices.ContainsFunc(nodes, func(n *node) bool { return n.store() != nil }) }) {
			w.fail(promiseNoEmptyStore, "one of %v has begun an empty store", nodes)
		}
	})
}

// forgetAllMounts starts all servers on empty directories. Then their disks come back.
func (w *world) forgetAllMounts() {
	last := w.mark(w.members()...)
	if backedUp(w.plan) {
		w.awaitUpload(last.revision)
	} else if scheduled(w.plan) {
		w.awaitSnapshot()
	}
	each(w.servers(), (*node).disable)
	putBack := w.images(w.servers())
	w.wipeAll()
	w.demandNoStore(w.servers()...)
	putBack()
	w.founded.Store(true)
	w.enableAll(w.servers())
	w.settle()
	w.checkKept(promiseDurable, last)
}

// emptyFirstMember is the loss of the first node under kubeadm, whose flags name no other member.
func (w *world) emptyFirstMember() {
	w.growToThree()
	first, others := w.nodes[0], w.members()[1:]
	last := w.mark(w.members()...)
	w.awaitWhole()
	first.wipe()
	w.dice.sleep(10*time.Second, time.Minute) // the machine boots
	first.setFlags("--initial-cluster=" + peerList([]*node{first}))
	first.enable()
	if within(time.Minute, func() bool { return first.store() != nil }) {
		w.fail(promiseNoEmptyStore, "%s has begun an empty store, although %v call it", first, others)
	}
	w.remove(first) // that ends the calls
	w.demandNoStore(first)
	first.disable()
	w.add(first)
	w.checkKept(promiseDurable, last)
}
