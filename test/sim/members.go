package sim

import (
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// This file changes the members as docs/advanced/by-hand.md#change-the-members says.

func (w *world) resize() { pick(w.dice, w.resizeTo, w.resizeWithPowerCut)(w.otherSize()) }

func (w *world) otherSize() int {
	sizes := slices.DeleteFunc(w.plan.sizes(), func(size int) bool { return size == len(w.members()) })
	return pick(w.dice, sizes...)
}

func (w *world) resizeWithPowerCut(size int) {
	var faults sync.WaitGroup
	defer faults.Wait()
	w.awaitWhole()
	each(w.members(), func(n *node) { faults.Go(func() { w.interruptChange(n) }) })
	w.resizeTo(size)
}

// checkShrinking takes a small cluster down to one member, and back. Only the last removal needs the vote of the member that leaves.
func (w *world) checkShrinking() {
	if size := len(w.members()); size == 2 || size == 3 {
		w.tell("the cluster shrinks to one member")
		w.resizeWithPowerCut(1)
		w.resizeTo(size)
	}
}

// takeResizeBack asks for the old size while members still join, or have just left.
func (w *world) takeResizeBack() {
	w.awaitWhole()
	w.insist(fmt.Sprint("member resize ", pick(w.dice, 1, 3, len(w.nodes))))
	w.dice.sleep(200*time.Millisecond, 3*time.Second)
	w.insist(fmt.Sprint("member resize ", w.size.Load()))
	w.awaitWhole()
}

func (w *world) growToThree() {
	if len(w.members()) < 3 {
		w.resizeTo(3)
	}
}

func (w *world) resizeTo(size int) {
	w.awaitWhole()
	if w.plan.invitations {
		w.changeMachines(size)
	} else if w.plan.peers {
		w.insist(fmt.Sprint("member resize ", size))
		w.size.Store(int64(size))
	}
	for len(w.members()) < size {
		w.add(w.nodes[w.size.Add(1)-1])
	}
	for len(w.members()) > size {
		w.retire(w.nodes[w.size.Add(-1)])
	}
	w.awaitWhole()
}

// replace gives a member an empty disk.
func (w *world) replace(n *node) {
	w.tell("%s gets an empty disk", n)
	n.wipe()
	w.dice.sleep(0, 10*time.Second)
	if w.plan.peers {
		n.enable()
		w.awaitWhole()
		return
	}
	w.remove(n)
	w.add(n)
}

// idOf returns the ID of a node's member, or 0 if it has none.
func (w *world) idOf(n *node) (id uint64) {
	w.await("the list of members", func() error {
		list, err := call(pb.NewClusterClient(pick(w.dice, w.members()...).conn).MemberList, &pb.MemberListRequest{Linearizable: true})
		for _, m := range list.GetMembers() {
			if slices.Contains(m.PeerURLs, n.peerURL()) {
				id = m.ID
			}
		}
		return err
	})
	return id
}

func (w *world) remove(n *node) {
	w.insist(fmt.Sprintf("member remove %x", w.idOf(n)), "member not found", "no member has the")
}

// retire removes a running member, and empties its disk.
func (w *world) retire(n *node) {
	n.leaving.Store(true)
	defer n.leaving.Store(false)
	w.remove(n)
	w.dice.sleep(0, 5*time.Second)
	w.tell("%s is switched off", n)
	n.wipe()
}

// add makes a member of a wanted node that is empty and disabled.
func (w *world) add(n *node) {
	w.addTo(w.members(), n)
	w.awaitWhole()
}

// addTo is like add, for a cluster that then has the given members.
func (w *world) addTo(members []*node, n *node) {
	w.insist(fmt.Sprintf("member add %s --learner --peer-urls=%s", n, n.peerURL()), "already exists", "too many learner")
	n.setFlags("--initial-cluster-state=existing", "--initial-cluster="+peerList(members))
	n.enable()
	w.insist(fmt.Sprintf("member promote %x", w.idOf(n)), "can only promote a learner member\n", "is already a voting member")
}
