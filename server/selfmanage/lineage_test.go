package selfmanage

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// wrote returns the lineage after a new generation, in which clients took the store from one revision to another.
func wrote(l *lineage.Lineage, id uint64, from, to int64) *lineage.Lineage {
	return l.Begin(id, from).At(lineage.Tally{Revision: to})
}

// A disk was copied at revision 10. The original went on to revision 20, and the copy to 30. The restore is too low for a guess.
var (
	copied    = wrote(new(lineage.Lineage), 1, 1, 10)
	original  = wrote(copied, 2, 10, 20)
	forked    = wrote(copied, 3, 10, 30)
	restored  = copied.Restore(15)
	wentOn    = wrote(restored, 4, 15, 25)
	unrelated = wrote(new(lineage.Lineage), 9, 1, 40)
)

// at gives a member a lineage and its revision.
func at(l *lineage.Lineage, s *peerspb.State) *peerspb.State {
	if l != nil {
		s.Lineage, s.Revision = l.Encode(), max(l.Tally.Revision, l.Restored)
	}
	return s
}

// outcome returns what the i-th member does, in the words of TestJudge. change may be nil.
func outcome(states []*peerspb.State, i int, change func(*History)) string {
	s := surveyOf(states...)
	h := historyOf(states[i])
	h.Current, h.Removed = true, func(uint64) bool { return false }
	if change != nil {
		change(&h)
	}
	switch v := h.Judge(s, peersOf("abc"[:len(s)])); {
	case v.Ranked:
		return "stops"
	case v.Yield != nil:
		return "yields"
	case len(v.Rivals) > 0:
		return "reports"
	}
	return "stays"
}

func startingPair(h *History) { h.StartingPair = true }

func TestJudgeByLineage(t *testing.T) {
	type states = []*peerspb.State
	raised := func(s *peerspb.State) *peerspb.State { s.Revision += lineage.RestoreDistance; return s }
	founding := func(s *peerspb.State) *peerspb.State { s.Founding = true; return s }
	// alone returns a member of a pair whose partner is a learner.
	alone := func(members string) *peerspb.State {
		return with(led(members, 2), func(s *peerspb.State) { s.Members[1].Learner = true })
	}
	other := func(l *lineage.Lineage) *peerspb.State { return at(l, foreign(led("a", 2))) }
	waiting := func(l *lineage.Lineage) *peerspb.State { return at(l, leaderless(led("ab", 2))) }
	old := func() *peerspb.State { return at(original, leaderless(led("abc", 3))) }
	starting := func(h *History) { h.Starting = true }
	notCurrent := func(h *History) { h.Current = false }
	removedA := func(h *History) { h.Removed = func(id uint64) bool { return id == 'a' } }
	// The judge is b.
	for name, c := range map[string]struct {
		states states
		change func(*History)
		want   string
	}{
		"pair: a start beside a restore":            {states{other(restored), waiting(original)}, startingPair, "stops"},
		"pair: beside a later restore":              {states{other(wentOn.Restore(26)), waiting(wentOn)}, startingPair, "stops"},
		"pair: one that gives up its writes":        {states{other(copied.Restore(26).Waive(wentOn.Point())), waiting(wentOn)}, startingPair, "stops"},
		"pair: a higher one that is separate":       {states{other(copied.Restore(2e9)), waiting(wentOn)}, startingPair, "reports"},
		"pair: far above an unused restore":         {states{other(copied.Restore(2e9)), waiting(restored)}, startingPair, "stops"},
		"pair: just above an unused restore":        {states{other(copied.Restore(16)), waiting(restored)}, startingPair, "reports"},
		"pair: beside the same restore":             {states{other(restored), waiting(restored)}, startingPair, "reports"},
		"pair: a start of the restored one":         {states{raised(other(original)), waiting(restored)}, startingPair, "reports"},
		"pair: a raise is no restore":               {states{raised(other(original)), waiting(original)}, startingPair, "reports"},
		"pair: the restore does not serve":          {states{leaderless(other(restored)), waiting(original)}, startingPair, "stays"},
		"pair: the restore is being founded":        {states{founding(other(restored)), waiting(original)}, startingPair, "reports"},
		"pair: no lineage, and a raise":             {states{raised(raised(other(nil))), waiting(original)}, startingPair, "stops"},
		"pair: no lineage, and no raise":            {states{other(nil), waiting(original)}, startingPair, "reports"},
		"pair: another store's restore":             {states{other(unrelated.Restore(50)), waiting(original)}, startingPair, "reports"},
		"pair: they meet later":                     {states{other(restored), at(original, led("b", 2))}, nil, "yields"},
		"pair: later, as the restored one":          {states{other(original), at(restored, led("b", 2))}, nil, "reports"},
		"restore: a restore that waits":             {states{founding(other(restored)), old(), old()}, starting, "stops"},
		"restore: before it has a leader":           {states{founding(leaderless(other(restored))), old(), nil}, starting, "stops"},
		"restore: one that serves alone":            {states{other(restored), old(), old()}, starting, "stops"},
		"restore: the old side serves":              {states{founding(other(restored)), old(), at(original, led("cab", 3))}, starting, "reports"},
		"restore: during an election":               {states{founding(other(restored)), old(), old()}, nil, "reports"},
		"restore: a drill":                          {states{at(restored, foreign(led("a", 1))), old(), old()}, starting, "reports"},
		"restore: a founding without a restore":     {states{founding(other(unrelated)), old(), old()}, starting, "reports"},
		"restore: as the restored one":              {states{founding(other(original)), at(restored, leaderless(led("b", 3))), nil}, starting, "reports"},
		"only voter: an old copy":                   {states{waiting(original), at(copied, led("b", 1))}, nil, "stops"},
		"only voter: an old copy that was raised":   {states{waiting(original), raised(at(copied, led("b", 1)))}, nil, "stops"},
		"only voter: an old copy of a lone member":  {states{waiting(original), at(copied, alone("ba"))}, nil, "stops"},
		"only voter: an old copy with own writes":   {states{at(original, alone("ab")), at(forked, led("b", 1))}, nil, "stops"},
		"only voter: own writes, and it is removed": {states{accuses(at(original, led("a", 1))), at(forked, led("b", 1))}, nil, "stops"},
		"only voter: beside an old copy":            {states{at(copied, led("a", 1)), at(original, alone("ba"))}, nil, "reports"},
		"only voter: beside one with own writes":    {states{at(forked, led("a", 1)), at(original, alone("ba"))}, nil, "reports"},
		"only voter: the member may be catching up": {states{waiting(original), at(copied, led("b", 1))}, notCurrent, "stays"},
		"only voter: a peer that it has removed":    {states{waiting(original), at(copied, led("b", 1))}, removedA, "stays"},
		"only voter: a peer that is behind":         {states{waiting(copied), at(original, alone("ba"))}, nil, "stays"},
		"only voter: writes that were given up":     {states{waiting(original), at(copied.Waive(original.Point()), led("b", 1))}, nil, "stays"},
		"only voter: both have gone on alone":       {states{at(original, alone("ab")), at(copied, alone("ba"))}, nil, "stays"},
		"only voter: its own recovery goes first":   {states{waiting(original), at(copied, led("b", 2, recoveryOf(1, "a")))}, nil, "stays"},
		"only voter: a peer without a lineage":      {states{raised(waiting(nil)), at(copied, led("b", 1))}, nil, "stays"},
		"only voter: a member without a lineage":    {states{waiting(original), led("b", 1)}, nil, "stays"},
		"leader: a leader of another history":       {states{at(forked, led("abc", 3)), at(original, led("abc", 3)), nil}, nil, "stops"},
		"leader: before it knows that leader":       {states{at(forked, led("abc", 3)), at(original, leaderless(led("abc", 3))), nil}, nil, "stops"},
		"leader: a fork before the first write":     {states{at(unrelated, led("abc", 3)), at(original, led("abc", 3)), nil}, nil, "stops"},
		"leader: a leader that it has removed":      {states{at(forked, alone("ab")), at(original, leaderless(led("cb", 2))), nil}, removedA, "reports"},
		"leader: a leader that lacks it":            {states{at(forked, led("ac", 3)), at(original, leaderless(led("abd", 3))), nil}, nil, "yields"},
		"only voter: removed, while it is alone":    {states{accuses(at(original, leaderless(led("ac", 2)))), at(forked, alone("ba"))}, nil, "stops"},
		"leader: the partner leads alone":           {states{at(forked, alone("ab")), waiting(original)}, nil, "stops"},
		"leader: both are alone":                    {states{at(forked, alone("ab")), at(original, leaderless(alone("ba")))}, nil, "reports"},
		"leader: as that leader":                    {states{at(original, led("bac", 3)), at(forked, led("bac", 3)), nil}, nil, "stays"},
		"leader: beside a forked follower":          {states{at(original, led("cab", 3)), at(forked, led("cab", 3)), at(forked, led("cab", 3))}, nil, "stays"},
		"leader: behind the leader":                 {states{at(original, led("abc", 3)), at(copied, led("abc", 3)), nil}, nil, "stays"},
		"leader: ahead of the leader's answer":      {states{at(copied, led("abc", 3)), at(original, led("abc", 3)), nil}, nil, "stays"},
		"leader: a leader without a lineage":        {states{led("abc", 3), at(original, led("abc", 3)), nil}, nil, "stays"},
		"leader: a leader that adopted the log":     {states{at(lineage.Adopt(9, 30), led("abc", 3)), at(original, led("abc", 3)), nil}, nil, "stays"},
	} {
		if got := outcome(c.states, 1, c.change); got != c.want {
			t.Errorf("%s: the member %s, want that it %s", name, got, c.want)
		}
	}
}

// Only a starting member of a pair yields at once to an unranked rival, and only beside another restore of its own store.
func TestStartingPairYieldsAtOnceToAnotherRestore(t *testing.T) {
	for name, c := range map[string]struct {
		rival          *lineage.Lineage
		starting, want bool
	}{
		"at its start":    {copied.Restore(2e9), true, true},
		"while it serves": {copied.Restore(2e9), false, false},
		"another store":   {unrelated, true, false},
	} {
		s := surveyOf(at(c.rival, foreign(led("a", 2))), at(wentOn, led("b", 2)))
		h := historyOf(s[1].State)
		h.StartingPair = c.starting
		if v := h.Judge(s, peersOf("ab")); v.Yield == nil || v.Ranked || v.BeforeServing != c.want {
			t.Errorf("%s: got %+v, want an unranked yield with BeforeServing=%t", name, v, c.want)
		}
	}
}

// The lineage forks in a recovery too. The operator must not be told of a rollback then.
func TestYieldTellsARecoveryFromARollback(t *testing.T) {
	for want, a := range map[string]*peerspb.State{
		"recovered without this member": with(accuses(at(forked, led("a", 3))), func(s *peerspb.State) { s.Revision += lineage.RestoreDistance }),
		"were rolled back":              at(forked, led("abc", 3)),
	} {
		s := surveyOf(a, at(original, led("abc", 3)), nil)
		if why := historyOf(s[1].State).Judge(s, peersOf("abc")).Yield.GetWhy(); !strings.Contains(why, want) {
			t.Errorf("got the reason %q, want one with %q", why, want)
		}
	}
}

// statesOf returns the states that a member can have beside one peer, by a description.
func statesOf(member, peer string) map[string]*peerspb.State {
	lineages := map[string]*lineage.Lineage{
		"none": nil, "copied": copied, "original": original, "forked": forked, "restored": restored, "unrelated": unrelated,
		"went on": wentOn, "restored again": wentOn.Restore(26), "adopted": lineage.Adopt(8, 20),
	}
	all := map[string]*peerspb.State{}
	for role, s := range map[string]*peerspb.State{
		"single":   led(member, 2),
		"alone":    with(led(member+peer, 2), func(s *peerspb.State) { s.Members[1].Learner = true }),
		"learner":  with(led(peer+member, 2), func(s *peerspb.State) { s.Members[1].Learner = true }),
		"leader":   led(member+peer, 2),
		"follower": led(peer+member, 2),
	} {
		for name, l := range lineages {
			all[fmt.Sprintf("%s, %s", role, name)] = at(l, proto.CloneOf(s))
			all[fmt.Sprintf("%s without a leader, %s", role, name)] = at(l, leaderless(proto.CloneOf(s)))
		}
	}
	return all
}

// The lineage never stops both members. It stops neither if one has no lineage. Only the majority rule may stop both, after a while.
func TestLineageStopsOneSideAtMost(t *testing.T) {
	for _, cluster := range []uint64{1, 2} {
		stops, peers := 0, statesOf("b", "a")
		for nameA, a := range statesOf("a", "b") {
			for nameB, b := range peers {
				b.Cluster = cluster
				both := []*peerspb.State{a, b}
				starts := func(h *History) { h.Starting, h.StartingPair = true, true }
				got := []string{outcome(both, 0, starts), outcome(both, 1, starts)}
				if !slices.Contains(got, "stops") {
					continue
				}
				stops++
				if a.Lineage == nil || b.Lineage == nil || !slices.Contains(got, "stays") && !slices.Contains(got, "reports") {
					t.Errorf("a (%s) %s, and b (%s, cluster %d) %s", nameA, got[0], nameB, cluster, got[1])
				}
			}
		}
		if stops == 0 {
			t.Errorf("no member stops if b is of cluster %d, so the test proves nothing", cluster)
		}
	}
}

// The leader has scrubbed the damaged server's last batch, so only the lineage can tell.
func TestCoveredByLineage(t *testing.T) {
	for name, c := range map[string]struct {
		leader *lineage.Lineage
		want   error
	}{"the same writes": {original, nil}, "fewer writes": {copied, ErrAhead}, "other writes": {forked, ErrAhead}, "no lineage": {nil, nil}} {
		r := Remains{Cluster: 1, End: &peerspb.End{Position: 3}, Point: original.Point()}
		if err := r.CoveredBy(at(c.leader, &peerspb.State{Cluster: 1, LacksEnd: new(false)})); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
		r.Diverged = true
		if err := r.CoveredBy(at(c.leader, &peerspb.State{Cluster: 1, LacksEnd: new(false)})); (err == nil) != (c.leader == original) {
			t.Errorf("%s, after Raft has met another history: got %v", name, err)
		}
	}
}

func TestH9SparesAMemberOfAnotherMajority(t *testing.T) {
	old := at(forked, with(led("ab", 3), func(s *peerspb.State) { s.Members[1].Learner = true }))
	leaderless := with(led("cab", 3), func(s *peerspb.State) { s.Leader = 0 })
	for _, b := range []*peerspb.State{led("cab", 3), leaderless} {
		if got := outcome([]*peerspb.State{old, at(original, b), at(original, led("cab", 3))}, 1, nil); got == "stops" {
			t.Errorf("b stops, with the leader %d", b.Leader)
		}
	}
}

func TestSupersededServerJoinsOnlyWhatCameAfterIt(t *testing.T) {
	for name, c := range map[string]struct {
		kept   *lineage.Lineage
		serves *peerspb.State
		want   bool
	}{
		"more writes":                   {copied, at(original, led("a", 2)), true},
		"the same writes":               {original, at(original, led("a", 2)), false},
		"other writes":                  {forked, at(original, led("a", 2)), false},
		"no leader":                     {copied, at(original, leaderless(led("a", 2))), false},
		"no lineage":                    {copied, led("a", 2), false},
		"what its restore has replaced": {restored, at(original, led("a", 2)), false},
		"an earlier, equal restore":     {restored, at(wentOn, led("a", 2)), false},
		"another restore of that file":  {restored, at(wentOn, foreign(led("a", 2))), false},
	} {
		if got := surveyOf(c.serves).IsAheadOf(c.kept); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
