package sim

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/server/condition"
)

// scheduled leaves out plans with wrong clocks: see scheduleByClock.
func scheduled(p *plan) bool { return p.snapshots && p.trueClocks() }

// snapshotNames returns the scheduled snapshots in the present destination.
func (w *world) snapshotNames() []string {
	return slices.DeleteFunc(w.placeNames(), func(name string) bool {
		return !strings.HasPrefix(name, w.folder()+"/") || !strings.Contains(name, ".db")
	})
}

// awaitSnapshot returns the name of a snapshot that has all earlier writes.
func (w *world) awaitSnapshot() (name string) {
	w.excused(scheduleByClock, true)
	time.Sleep(15 * time.Second) // one may be under way
	before := w.snapshotNames()
	w.await("a snapshot", func() error {
		for _, name = range w.snapshotNames() {
			if !slices.Contains(before, name) {
				return nil
			}
		}
		return errors.New("the destination has no new one")
	})
	return name
}

func (w *world) restoreSnapshot() {
	safe := w.mark(w.members()...)
	from := "--from=" + w.place() + "/" + w.awaitSnapshot()
	for again := w.dice.chance(70); again; again = w.dice.chance(30) { // the next restore may find no trace of this one
		w.mark(w.members()...)
		w.wipeAll()
		w.restore(from)
		w.enableAll(w.servers())
	}
	last := w.mark(w.members()...)
	w.wipeAll()
	w.amidFaults(func() {
		w.restore(from)
		w.enableAll(w.servers())
	})
	w.settle()
	w.checkKept(promiseDurable, safe)
	w.checkRestored(w.record.Last(), last)
	if backedUp(w.plan) && w.dice.chance(50) { // the restored snapshot continues its store
		w.loseAll()
	}
}

// goBackBehindSnapshot puts back images that are older than a snapshot.
func (w *world) goBackBehindSnapshot() {
	putBack := w.images(w.servers())
	buried := w.mark(w.members()...)
	w.awaitSnapshot()
	putBack()
	w.amidFaults(func() { w.enableAll(w.servers()) })
	w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedSnapshot)
	if backedUp(w.plan) {
		w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
	}
	w.checkWentBack(buried, w.members()...)
}
