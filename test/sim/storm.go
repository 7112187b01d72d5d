package sim

import (
	"context"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// background repeats f with pauses, until stop is called. That waits for a running f.
func background(f func(), pause time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for f(); wait.Sleep(ctx, pause) && ctx.Err() == nil; {
			f()
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// storm injects the plan's faults into an era, while the operator does its tasks.
func (w *world) storm(length time.Duration, betweenRounds func()) {
	w.inStorm.Store(true)
	defer w.inStorm.Store(false)
	end := time.Now().Add(length)
	var operator sync.WaitGroup
	defer operator.Wait()
	operator.Go(func() {
		for len(w.plan.tasks) > 0 && time.Now().Before(end) {
			w.dice.sleep(4 * w.plan.lull)
			w.busy <- struct{}{}
			w.perform("task", pick(w.dice, w.plan.tasks...))
			<-w.busy
		}
	})
	for time.Now().Before(end) {
		w.round(w.plan.lull)
		betweenRounds()
	}
}

// stretchOnly stretches seams, but ends no server.
func (w *world) stretchOnly(length time.Duration) {
	defer w.lieInAmbush(0)()
	w.hurry(length / 2)
	time.Sleep(length)
}

// disturb counts as a fault, until calm is called.
func (w *world) disturb() (calm func()) {
	w.haltForAudit()
	w.striking.Add(1)
	return func() {
		w.lastFault.Store(time.Now().UnixNano())
		w.striking.Add(-1)
	}
}

// amidFaults runs f, and often a few rounds of faults beside it.
func (w *world) amidFaults(f func()) {
	var rounds sync.WaitGroup
	defer rounds.Wait()
	rounds.Go(func() {
		for range w.dice.intN(3) {
			w.round(8 * time.Second)
		}
	})
	f()
}

func (w *world) perform(group string, e event) {
	w.haltForAudit()
	w.tell("%s: %s", group, e.name)
	defer w.happen(group, e.name)()
	e.run(w)
	w.tell("end of %s: %s", group, e.name)
}

// round injects a few faults that overlap, and waits for their ends.
func (w *world) round(lull time.Duration) {
	defer w.lieInAmbush(pick(w.dice, 0, 2, 4, 8))()
	defer w.dice.sleep(0, 3*time.Second) // the recovery has seams too
	var running sync.WaitGroup
	defer running.Wait()
	for range pick(w.dice, 1, 1, 2, 2, 3, 5) {
		n := w.awaitVictim(lull)
		lull = 3 * time.Second
		f := pick(w.dice, w.plan.faults...)
		length := w.dice.upTo(pick(w.dice, 200*time.Millisecond, 3*time.Second, 8*time.Second, 8*time.Second, 40*time.Second))
		running.Go(func() { w.inject(f, n, func() { time.Sleep(min(length, w.plan.longestFault)) }) })
	}
}

// awaitVictim waits for a good moment, and returns a server to strike. Servers are most at risk just after they have logged something.
func (w *world) awaitVictim(lull time.Duration) *node {
	w.dice.sleep(lull)
	if w.dice.chance(50) {
		select {
		case n := <-w.news:
			w.dice.sleep(0, 5*time.Millisecond, 100*time.Millisecond)
			return pick(w.dice, n, n, w.oftenLeader(w.nodes))
		case <-time.After(lull):
		}
	}
	w.hurry(time.Second)
	w.dice.sleep(500 * time.Millisecond)
	return w.oftenLeader(w.nodes)
}

func (w *world) oftenLeader(nodes []*node) *node {
	chosen, preferLeader := pick(w.dice, nodes...), w.dice.chance(50)
	for _, n := range nodes {
		if preferLeader && n.leads() {
			return n
		}
	}
	return chosen
}

// inject keeps a fault up while a function runs.
func (w *world) inject(f fault, n *node, meanwhile func()) {
	defer w.disturb()()
	role := ""
	if n.leads() {
		role = ", the leader"
	}
	w.tell("fault: %s (%s%s)", f.name, n, role)
	defer w.happen("fault", f.name)()
	w.hurry(pick(w.dice, 0, 3*time.Second))
	end := f.begin(w, n)
	meanwhile()
	w.hurry(pick(w.dice, 0, 2*time.Second))
	end()
	w.tell("end of %s (%s)", f.name, n)
}

func (w *world) hurry(d time.Duration) {
	if era := w.era.Load(); era != nil {
		era.Hurry(d)
	}
}

// calmFor returns the time since the last fault has ended.
func (w *world) calmFor() time.Duration {
	if w.striking.Load() > 0 {
		return 0
	}
	return time.Since(time.Unix(0, w.lastFault.Load()))
}
