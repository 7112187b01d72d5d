package oldcopy_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// The oracles.
const (
	healthyStops = "a healthy member stops"
	copyServes   = "a copy serves that the witness exposes"
	worseThan05  = "release 0.5 judges better"
)

// A search has the bounds of one enumeration, and its results.
type search struct {
	// opening is the first steps of each history. steps is the number of further ones, of which mishaps may be mishaps.
	opening        string
	steps, mishaps int
	// splits lets one of those steps begin a second history.
	splits bool

	worlds, exposed int
	// found has the stories that break each oracle.
	found map[string][]string
}

// tell returns the world that some steps lead to, from a single server without writes.
func tell(story string, rules func(oldcopy.Facts) oldcopy.Answer, releases func(uint64, int) release) *world {
	first := history{members: []member{{id: 1, voter: true}}, changes: 1, revision: 1, lineage: new(lineage.Lineage)}
	w := &world{rules: rules, releases: releases, live: []history{first}, lastID: 1}
	for name := range strings.SplitSeq(story, ", ") {
		steps := append(w.steps(), w.splits()...)
		w = w.take(steps[slices.IndexFunc(steps, func(s step) bool { return s.name == name })])
	}
	return w
}

func (s *search) run(rules func(oldcopy.Facts) oldcopy.Answer, releases func(uint64, int) release) {
	w := tell(s.opening, rules, releases)
	w.mishaps = 0
	s.found = map[string][]string{}
	s.visit(w, s.steps, 0)
}

// visit checks a world and all that follow it. The first copies have been checked against the same witness already.
func (s *search) visit(w *world, left, checkedCopies int) {
	s.worlds++
	s.checkLive(w)
	for i := checkedCopies; i < len(w.copies); i++ {
		s.checkCopy(w, i)
	}
	if left == 0 {
		return
	}
	steps := w.steps()
	if s.splits && w.split == "" {
		steps = append(steps, w.splits()...)
	}
	for _, step := range steps {
		if step.mishap && w.mishaps == s.mishaps {
			continue
		}
		next, checked := w.take(step), 0
		if len(next.place.objects) == len(w.place.objects) {
			checked = len(w.copies)
		}
		s.visit(next, left-1, checked)
	}
}

func (s *search) fail(w *world, oracle, format string, args ...any) {
	s.found[oracle] = append(s.found[oracle], strings.Join(w.story, ", ")+": "+fmt.Sprintf(format, args...))
}

// judge returns whether the rules of the search stop a member, and whether those of release 0.5 do.
func (w *world) judge(f oldcopy.Facts) (stops, stopped bool) {
	v := w.rules(f)
	if v.Next != oldcopy.Stop && v.Next != oldcopy.Serve {
		panic(fmt.Sprintf("%v: complete facts lead to the step %s", w.story, v.Next))
	}
	return v.Next == oldcopy.Stop, judgeAsReleased(f).Next == oldcopy.Stop
}

// isCurrent reports whether all records and answers are of this release. Otherwise the rules need only be as good as those of 0.5.
func (w *world) isCurrent() bool {
	for id := range w.lastID {
		if w.releaseOf(id+1) != current {
			return false
		}
	}
	return !slices.ContainsFunc(w.place.objects, func(o object) bool { return o.release != current })
}

// checkLive restarts each member of the live histories.
func (s *search) checkLive(w *world) {
	for side := range w.live {
		h := &w.live[side]
		healthy := w.split == "" || side == 1 && w.split != cloned
		if side == 0 && w.split == recovered {
			s.checkOld(w, h, h.has, "the history that the recovery gave up")
			continue
		}
		var stopping []member
		var stoppedAny bool
		for i := range h.members {
			m := &h.members[i]
			stops, stopped := w.judge(w.atStart(h, m))
			stoppedAny = stoppedAny || stopped
			switch {
			case !stops:
			case healthy && w.isCurrent():
				s.fail(w, healthyStops, "%v", m)
			case healthy && !stopped:
				s.fail(w, worseThan05, "the healthy %v stops", m)
			default:
				stopping = append(stopping, *m)
			}
		}
		if len(stopping) > 0 && !stoppedAny && w.mustGoOn(h, stopping) {
			s.fail(w, worseThan05, "%v of history %d stop for the other one", stopping, side)
		}
	}
}

// mustGoOn reports whether members of one of two histories must go on beside the other. After a forced start, that is so for the
// original. Of two clones, nothing says which is the original. A member must go on if it has made or won a pact since they parted.
// The exception is a clone that looks like a successor which has lost both members of that pact.
func (w *world) mustGoOn(h *history, members []member) bool {
	movedOn := slices.ContainsFunc(members, func(m member) bool { return m.line&^w.beforeSplit != 0 })
	lostBoth := slices.ContainsFunc(w.place.objects, func(o object) bool { return o.release == current && o.beginsAnew(h) })
	return w.split == forced || movedOn && !lostBoth
}

// checkCopy puts all disks of an earlier state back. They may first write without the witness.
func (s *search) checkCopy(w *world, i int) {
	h, what := w.copies[i], "copy "+strconv.Itoa(i)
	s.checkOld(w, &h, h.has, what)
	s.checkMeeting(w, &h, what)
	before, scratch := h.has, *w
	scratch.write(&h)
	s.checkOld(w, &h, before, what+", after a write of its own")
}

// checkOld starts the members of a state. had is what the state has in common with its successors.
func (s *search) checkOld(w *world, h *history, had events, what string) {
	voters := h.voters()
	var succeeded, exposed bool
	for _, o := range w.place.objects {
		lacked := o.knew &^ had
		if len(voters) > 1 || o.byLearner { // Raft's index tells a promotion from an election only between two voters, of which one is alone
			lacked &^= w.promotions
		}
		lacked &= w.data | w.promotions
		if had&^o.knew == 0 && lacked != 0 || lacked&w.recovery != 0 && had&o.knew&w.writes != 0 {
			succeeded = true
			exposed = exposed || w.exposes(o, h, had)
		}
	}
	if !succeeded {
		return
	}
	serving := 0
	for _, id := range voters {
		stops, stopped := w.judge(w.atStart(h, h.find(id)))
		if !stops {
			serving++
		}
		if stopped && !stops && w.split != cloned {
			s.fail(w, worseThan05, "%v of %s serves", h.find(id), what)
		}
	}
	if exposed && w.isCurrent() && w.split != cloned {
		if s.exposed++; serving > len(voters)/2 {
			s.fail(w, copyServes, "%s", what)
		}
	}
}

// checkMeeting lets the copy of an only voter ask the present members, without the witness.
func (s *search) checkMeeting(w *world, h *history, what string) {
	voters := h.voters()
	if len(voters) > 1 || w.split != "" {
		return
	}
	m, now := h.find(voters[0]), &w.live[0]
	for i := range now.members {
		if other := &now.members[i]; other.id != m.id && h.find(other.id) != nil && other.pact.Index > h.index {
			f := oldcopy.Facts{Member: h.describe(m), Own: oldcopy.Pact{ID: m.pact.ID}, Partner: w.answer(now, other, m.id)}
			if stops, stopped := w.judge(f); stopped && !stops {
				s.fail(w, worseThan05, "%s serves beside %v", what, other)
			}
		}
	}
}

// exposes reports whether a successor's record can only be that. The exceptions are in "What cannot be known" of drivers/raft/PAIR.md.
func (w *world) exposes(o object, h *history, had events) bool {
	hasLaterPact := func(m member) bool { return m.line&^o.line != 0 && !w.look(m.pact.ID).Ended }
	lone := h.find(h.voters()[0])
	lostItsPact := len(h.voters()) == 1 && h.find(lone.pact.Partner) != nil && lone.pact.ID != "" && !w.look(lone.pact.ID).Known
	switch {
	case !w.look(strings.Split(o.name, "/")[2]).Known, lostItsPact: // the witness was emptied
		return false
	case had&w.writes == 0: // the copy looks like a new store
		return false
	case o.knew&^had&w.forcing != 0: // a forced start does not outrank its original
		return false
	case o.knew&^had&w.recovery != 0: // a recovery can end only the pacts that the witness has at that time
		return !slices.Contains(w.story, emptying) && !slices.ContainsFunc(w.place.objects, func(o object) bool { return o.defies && o.isFirst() })
	}
	// A clone from before the copy's pact or claim would remember the same.
	return o.beginsAnew(h) || !slices.ContainsFunc(h.members, hasLaterPact)
}

func allCurrent(uint64, int) release { return current }

// upgradeAfter returns the releases of a cluster that is upgraded once the witness has so many records.
func upgradeAfter(n int, from release) func(uint64, int) release {
	return func(_ uint64, records int) release {
		if records < n {
			return from
		}
		return current
	}
}

// only returns the releases of a cluster in which just the members of one parity are upgraded.
func only(parity uint64) func(uint64, int) release {
	return func(id uint64, _ int) release {
		if id%2 == parity {
			return current
		}
		return release05
	}
}

var mixes = map[string]func(uint64, int) release{
	"0.5":              upgradeAfter(1000, release05),
	"upgrade from 0.5": upgradeAfter(3, release05),
	"upgrade from 0.4": upgradeAfter(2, release04),
	"a and c upgraded": only(1),
	"b and d upgraded": only(0),
	"downgrade to 0.5": func(_ uint64, records int) release { return release(min(records/5, 1)) },
}

const (
	aPair       = "write, join, pact"
	threeVoters = "write, join, join"
	// In otherPair, a is away while b and c make a pact. In leftAlone, it then becomes the only voter before it has a new one.
	otherPair = aPair + ", a stops, join, pact"
	leftAlone = otherPair + ", a returns, remove c, b stops"
	// In unusedPact, three voters have a pact in their past that nobody has held. Copy 4 is from that time.
	unusedPact = "write, join, a pact is begun, join, remove c, pact"
)

var searches = []search{
	{opening: "join", steps: 5, mishaps: 2},
	{opening: "write", steps: 6, mishaps: 2},
	{opening: aPair, steps: 5, mishaps: 2},
	{opening: threeVoters, steps: 5, mishaps: 2},
	{opening: otherPair, steps: 5, mishaps: 1},
	{opening: aPair, steps: 4, mishaps: 1, splits: true},
	{opening: threeVoters, steps: 4, mishaps: 1, splits: true},
	{opening: leftAlone, steps: 4, mishaps: 1, splits: true},
	{opening: aPair + ", clone, there a takes over, pact", steps: 4, mishaps: 1},
	{opening: threeVoters + ", clone, remove c, pact", steps: 4, mishaps: 1},
}

// shortened returns the search with fewer steps. Each step makes it about seven times as long.
func (s search) shortened(by int) *search {
	if s.steps -= by; testing.Short() {
		s.steps--
	}
	return &s
}

func (s *search) report(t *testing.T) {
	t.Helper()
	t.Logf("after %q: %d histories, with %d copies that must stop", s.opening, s.worlds, s.exposed)
	for oracle, stories := range s.found {
		shortest := slices.MinFunc(stories, func(a, b string) int { return strings.Count(a, ",") - strings.Count(b, ",") })
		t.Errorf("%s, %d times: %s", oracle, len(stories), shortest)
	}
}

func TestHistories(t *testing.T) {
	for _, bounds := range searches {
		s := bounds.shortened(0)
		s.run(oldcopy.Judge, allCurrent)
		if s.report(t); s.exposed == 0 && !strings.Contains(s.opening, "clone") {
			t.Errorf("no copy after %q was put to the test", s.opening)
		}
	}
}

func TestHistoriesOfMixedReleases(t *testing.T) {
	slow.Test(t)
	for name, releases := range mixes {
		t.Run(name, func(t *testing.T) {
			for i, bounds := range searches {
				if s := bounds.shortened(1); sweep.Takes(i) {
					s.run(oldcopy.Judge, releases)
					s.report(t)
				}
			}
		})
	}
}

// The search must find both faults of release 0.5 by itself. It finds others too.
func TestHistoriesRejectTheReleasedRules(t *testing.T) {
	for _, c := range []struct {
		search
		oracle, want string
	}{
		{search{opening: otherPair, steps: 3}, healthyStops, leftAlone + ": a"},
		{search{opening: "write", steps: 5, mishaps: 1}, copyServes, unusedPact + ": copy 4"},
	} {
		if c.run(judgeAsReleased, allCurrent); !slices.Contains(c.found[c.oracle], c.want) {
			t.Errorf("%s: %d findings lack %q", c.oracle, len(c.found[c.oracle]), c.want)
		}
	}
}

// The mixed histories demand only that nothing gets worse. In their common forms, both faults are also gone with the records of 0.5.
func TestFaultsWithReleasedRecords(t *testing.T) {
	w := tell(leftAlone, oldcopy.Judge, mixes["0.5"])
	if stops, stopped := w.judge(w.atStart(&w.live[0], w.live[0].find(1))); stops || !stopped {
		t.Errorf("the healthy member stops: %t, and with release 0.5: %t", stops, stopped)
	}
	w = tell(unusedPact, oldcopy.Judge, mixes["0.5"])
	for _, m := range w.copies[4].members {
		if stops, stopped := w.judge(w.atStart(&w.copies[4], &m)); !stops || stopped {
			t.Errorf("the copy of %v stops: %t, and with release 0.5: %t", m, stops, stopped)
		}
	}
}
