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
	before := w.awaitTerm(n)
	w.tell("a compaction overtakes the reads of %s", n)
	w.holdingReads.Store(true)
	err := w.era.Load().Overtake(context.Background(), n.index, func() { w.holdingReads.Store(false) })
	if err != nil && !w.excused(newLeader, w.awaitTerm(n) > before) { // a hand-over may still follow from the last faults
		w.failAndAudit(promiseSlowReads, "%v", err)
	}
}

func (w *world) awaitTerm(n *node) (term uint64) {
	w.await("the status of "+n.name, func() error {
		status, err := call(pb.NewMaintenanceClient(n.conn).Status, new(pb.StatusRequest))
		term = status.GetRaftTerm()
		return err
	})
	return term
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
