package sim

import (
	"sync"
	"time"
)

// found starts the empty servers amid faults, while a client already writes to each.
func (w *world) found() {
	var (
		mu      sync.Mutex
		marks   []mark
		writers ends
	)
	first := make(chan struct{})
	for _, n := range w.servers() {
		writers = append(writers, background(func() {
			m, err := w.tryMark(n)
			if err != nil {
				return
			}
			mu.Lock()
			if marks = append(marks, m); len(marks) == 1 {
				close(first)
			}
			mu.Unlock()
			time.Sleep(5 * time.Second)
		}, 300*time.Millisecond))
	}
	w.amidFaults(func() {
		if w.plan.invitations {
			w.initAndJoin()
			return
		}
		w.enableAll(w.servers())
		if w.plan.peers && w.plan.size > 2 && w.dice.chance(30) {
			// The first write is as safe as any other.
			select {
			case <-first:
				w.replace(w.nodes[0])
			case <-time.After(progressBound):
			}
		}
	})
	w.settle()
	writers.all()
	w.checkKept(promiseDurable, marks...)
}

// noteFounding is called when a server with --peers founds a cluster.
func (w *world) noteFounding(n *node) {
	if w.founded.Load() {
		w.fail(promiseOneHistory, "%s founds a second cluster, while another disk has the first", n)
	}
}
