package sim

import (
	"context"
	"runtime/debug"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	promiseSlowReads = "a compaction fails no request that has begun"
	pathOvertaken    = "check: a compaction overtakes a slow read"
)

// checkOvertakenReads holds the reads of some clients up, while others supersede and compact what those are about to fetch.
func (w *world) checkOvertakenReads() {
	w.awaitWhole()
	n := w.oftenLeader(w.members())
	if w.plan.shrink == 1 || w.dice.chance(40) {
		w.tell("%s restarts, and so has empty caches", n)
		n.shutDown()()
		w.awaitWhole()
	}
	w.awaitWrite(n)
	w.tell("a compaction overtakes the reads of %s", n)
	before := n.term()
	w.holdingReads.Store(true)
	err := w.era.Load().Overtake(context.Background(), n.index, func() { w.holdingReads.Store(false) })
	if err != nil && !w.excused(newLeader, n.term() > before) { // a hand-over may still follow from the last faults
		w.failAndAudit(promiseSlowReads, "%v", err)
	}
}

// term returns 0 if the server does not answer.
func (n *node) term() uint64 {
	status, _ := call(pb.NewMaintenanceClient(n.conn).Status, new(pb.StatusRequest))
	return status.GetRaftTerm()
}

// holdRead is called before each read of the log. It delays only the reads for clients. The scrubber waits for requests and for the
// backup, but not for watchers. So those are held longer.
func (w *world) holdRead() {
	if !w.holdingReads.Load() || w.dice.chance(30) {
		return
	}
	switch stack := string(debug.Stack()); {
	case strings.Contains(stack, "keelson/watch."):
		time.Sleep(4*time.Second + 2*w.plan.interval)
	case strings.Contains(stack, "google.golang.org/grpc.") && !strings.Contains(stack, "keelson/compact."):
		time.Sleep(3 * time.Second)
	default:
		return
	}
	w.reach(pathOvertaken)
}
