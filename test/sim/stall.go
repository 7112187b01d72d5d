package sim

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// failAndAudit ends a run whose broken promise does not concern the data, such as a stall or a false alarm. That is often only the
// first sign of a loss. So the faults and the operator stop, all servers restart, and their data are checked. It never returns.
func (w *world) failAndAudit(promise, format string, args ...any) {
	if w.auditing.Swap(true) {
		select {}
	}
	w.noteFailure(promise, format, args...)
	for _, n := range w.nodes {
		w.tell("the disks of %s are now as in %s", n, n.copyDisks(simdisk.Kill))
	}
	restart := func() {
		w.tell("all servers restart for the audit")
		each(w.nodes, func(n *node) { n.crash(simdisk.Kill)() })
		time.Sleep(writeBound)
	}
	answered := 0
	if era := w.era.Load(); era != nil {
		answered = era.Audit(context.Background(), restart)
	} else {
		restart()
		answered = w.auditBetweenEras()
	}
	w.fail(promise, "%d of %d servers have answered the audit, which has found no wrong data.", answered, len(w.nodes))
}

// auditBetweenEras checks what holds even in a disaster. It returns how many servers have answered.
func (w *world) auditBetweenEras() (answered int) {
	for _, n := range w.nodes {
		c, err := w.tryContents(n)
		if err != nil {
			continue
		}
		if answered++; w.relaxed.Load() != nil {
			w.relaxed.Load().checkLosses(c)
		} else if w.record != nil {
			w.checkNothingInvented(n, c)
		}
	}
	return answered
}

// haltForAudit never returns once an audit has begun.
func (w *world) haltForAudit() {
	if w.auditing.Load() {
		select {}
	}
}
