package sim

import (
	"maps"
	"slices"
	"sync"
)

// Two things are combined if they hold at the same time. A plan that merely has both does not count.

// combination names two things, in any order.
func combination(a, b string) string { return min(a, b) + " + " + max(a, b) }

// ongoing counts the faults, seams, tasks and disasters that have begun and not ended.
type ongoing struct {
	mu    sync.Mutex
	names map[string]int
}

// happen records that something goes on, until end is called.
func (w *world) happen(group, name string) (end func()) {
	w.reach(group + ": " + name)
	o := &w.ongoing
	o.mu.Lock()
	defer o.mu.Unlock()
	w.combine(name, slices.AppendSeq(slices.Clone(w.plan.features), maps.Keys(o.names))...)
	o.names[name]++
	return func() {
		w.combine(name, w.shape()) // a task or a disaster may first resize the cluster
		o.mu.Lock()
		defer o.mu.Unlock()
		if o.names[name]--; o.names[name] == 0 {
			delete(o.names, name)
		}
	}
}

func (w *world) shape() string { return w.plan.shape(int(w.size.Load())) }

// combineFeatures is called at the beginning of each era.
func (w *world) combineFeatures() {
	for _, name := range append(slices.Clone(w.plan.features), w.shape()) {
		w.combine(name, w.plan.features...)
	}
}
