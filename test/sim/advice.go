package sim

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file tests that advice does no harm, whatever the cause is. In an episode one or two troubles hold (advice_troubles.go), and an
// operator who knows nothing of them does what the screen of keelson status shows (advice_operator.go). Only the checks know the cause.

const (
	// A seed from firstAdviceSeed on has a founding and many episodes, but no era.
	firstAdviceSeed = 30_000_000_000
	episodesPerRun  = 6
	// adviceRounds is how often the operator asks in one episode.
	adviceRounds = 3

	promiseHarmless = "advice does no harm"

	pathAdviceTaken    = "advice: the operator takes a step"
	pathStillCommits   = "advice: the store commits before and after a step"
	pathAskedWaiting   = "advice: a server without a client port has a condition"
	pathAskedUnread    = "advice: a status has a condition while the destination cannot be read"
	pathServingAmidIll = "advice: the status promises service amid a trouble"
)

func advicePaths() []string {
	paths := []string{pathAdviceTaken, pathStillCommits, pathAskedWaiting, pathAskedUnread, pathServingAmidIll}
	for _, t := range slices.Concat(blunders, troubles) {
		paths = append(paths, "trouble: "+t.name)
	}
	return paths
}

// episode has what the checks know, and the operator does not.
type episode struct {
	*bluff
	// unreadable is set while no machine can read the backup's destination.
	unreadable bool
	// discarded is a write that a restore has taken back on purpose. It is zero without such a restore.
	discarded mark
	// deaf is set while a member may depose each leader.
	deaf bool
	// stalled is set while a disk hangs.
	stalled bool
	// erratic is set while a disk fails only some writes. The store may then stop at any moment, whatever the operator does.
	erratic bool
}

// onlyFollowAdvice is the run of a seed from firstAdviceSeed on. It never returns.
func (w *world) onlyFollowAdvice() {
	w.found()
	w.founded.Store(true)
	for range episodesPerRun {
		w.followAdvice()
	}
	w.haltForAudit()
	w.exit()
}

// followAdvice runs one episode on a store that is well, and leaves it well.
func (w *world) followAdvice() {
	w.onCall.Lock() // the operator who answers alerts knows the cause
	defer w.onCall.Unlock()
	e, o := &episode{bluff: w.newBluff()}, &blindOperator{world: w}
	end := e.beginTroubles()
	for range adviceRounds {
		w.dice.sleep(0, 3*time.Second, 10*time.Second, 40*time.Second, 2*time.Minute)
		s := o.ask()
		e.checkPlans(s)
		e.checkServing(s)
		e.watchOperator(o, s)
	}
	w.tell("the troubles end")
	end()
	o.leave()
	e.end()
	e.checkHistory()
}

// checkServing demands a write if the status says that the store serves.
func (e *episode) checkServing(s status) {
	if !s.keeps(condition.Serves) || e.erratic || e.excused(deafWithoutPreVote, e.deaf) || e.excused(relaxedServes, relaxed(e.plan) && e.stalled) {
		return
	}
	e.reach(pathServingAmidIll)
	e.demandCommit(promiseStatus, serveBound, "the status says that the store serves")
}

// watchOperator lets the operator follow a status, and checks the store before and after.
func (e *episode) watchOperator(o *blindOperator, s status) {
	steps := s.shownSteps()
	if !slices.ContainsFunc(steps, o.hasHand) {
		return
	}
	endsServer := slices.ContainsFunc(steps, func(step remedy.Step) bool {
		return step.Action == remedy.ActionStop || step.Action == remedy.ActionRestart
	})
	committed := (endsServer || !e.erratic) && !e.excused(deafWithoutPreVote, e.deaf) && e.commitsSteadily()
	for _, step := range steps {
		o.take(step)
	}
	e.reach(pathAdviceTaken)
	time.Sleep(serveBound) // a server that was started has met the others
	e.checkHistory()
	if committed {
		e.demandCommit(promiseHarmless, writeBound, "the store has committed writes until the operator followed "+s.shownAdvice())
		e.reach(pathStillCommits)
	}
}

// commit returns nil if some member takes a write. A member that is cut off may answer the status, while only the others serve.
func (e *episode) commit() error {
	members := e.members()
	results := make(chan error, len(members))
	for _, n := range members { // all at once, because a member that hangs would use up the bound
		go func() {
			if err := e.write(n); err != nil && !e.isFull(err) {
				results <- fmt.Errorf("%s: %w", n, err)
				return
			}
			results <- nil
		}()
	}
	var failures []error
	for range members {
		if err := <-results; err != nil {
			failures = append(failures, err)
		}
	}
	if len(failures) < len(members) {
		return nil
	}
	return errors.Join(failures...)
}

// commitsSteadily writes several times, so that advice is not blamed for a trouble that takes a moment to stop the store.
func (e *episode) commitsSteadily() bool {
	for range 3 {
		if e.commit() != nil {
			return false
		}
		time.Sleep(time.Second)
	}
	return true
}

func (e *episode) demandCommit(promise string, bound time.Duration, why string) {
	if err := e.eventually(bound, e.commit); err != nil {
		e.fail(promise, "%s, but it takes no write: %v", why, err)
	}
}

// checkHistory demands that each server that answers has all acknowledged writes, and none that a restore has taken back.
func (e *episode) checkHistory() {
	acked := e.ackedBefore(time.Now())
	for _, n := range e.members() {
		c, err := e.tryContents(n)
		if err != nil {
			continue
		}
		if c.has(e.discarded) {
			e.fail(promiseHarmless, "the restore is undone: %s serves %s", n, e.discarded.key)
		}
		if i := slices.IndexFunc(acked, func(m mark) bool { return !c.has(m) }); i >= 0 {
			e.fail(promiseDurable, "%s serves revision %d without %s of revision %d", n, c.Header.Revision, acked[i].key, acked[i].revision)
		}
	}
}

// checkPlans reads all ways in the JSON, also those that the screen does not show.
func (e *episode) checkPlans(s status) {
	for _, c := range s.Conditions {
		if e.unreadable {
			e.reach(pathAskedUnread)
		}
		for _, way := range c.Plan {
			if name := s.startsRunning(way); name != "" {
				e.fail(promiseHarmless, "%s has answered the status, but a way for %s starts it: %v", name, c.Name, remedy.Plan{way})
			}
			// These choices are between members. Their servers do not read the destination, so they cannot know that it fails.
			betweenMembers := c.Name == condition.Superseded || c.Name == condition.DamagedMember || c.Name == condition.NoLeader && !e.plan.peers
			if e.unreadable && e.givesUpBackup(way) && !e.excused(unknownDestination, betweenMembers && way.If != "") {
				e.fail(promiseHarmless, "the destination cannot be read, but %s (%s) has the way: %v", c.Name, c.Text, remedy.Plan{way})
			}
		}
	}
}

// startsRunning returns the name of a server that has answered the status, and that a way starts without stopping it first, or "".
func (s status) startsRunning(way remedy.Way) string {
	for _, m := range s.Members {
		first := slices.IndexFunc(way.Steps, func(step remedy.Step) bool {
			return (step.Action == remedy.ActionStart || step.Action == remedy.ActionStop) && isOn(step, m.Name)
		})
		if m.Revision > 0 && first >= 0 && way.Steps[first].Action == remedy.ActionStart {
			return m.Name
		}
	}
	return ""
}

func isOn(step remedy.Step, machine string) bool {
	return slices.Contains(step.Machines, machine) || slices.Contains(step.Machines, remedy.AllServers)
}

// givesUpBackup reports whether a way accepts a loss that the backup might prevent, or begins the destination anew.
// It reads the steps too, so a way that fails to name its loss does not pass.
func (e *episode) givesUpBackup(way remedy.Way) bool {
	losesBackedUp := slices.ContainsFunc([]string{"backup", "buried", "snapshot", "moment", "timeline"}, func(word string) bool {
		return strings.Contains(way.Loses, word)
	})
	return losesBackedUp || slices.ContainsFunc(way.Steps, func(step remedy.Step) bool {
		accepts := slices.ContainsFunc(step.Words, func(word string) bool {
			return word == "accept" || word == "--accept-loss" || word == "--empty"
		})
		forces := step.Action == remedy.ActionSet && step.Target == "force-new-cluster" // it is a recovery that asks no backup
		creates := strings.Contains(step.Words.String(), "mkdir") || strings.Contains(step.Words.String(), "install -d")
		moves := step.Action == remedy.ActionMoveAway && strings.HasPrefix(step.Target, e.place())
		return accepts || forces || creates || moves
	})
}
