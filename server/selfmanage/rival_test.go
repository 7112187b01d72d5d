package selfmanage

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// led returns a member of cluster 1 whose first voter leads, with the given wanted size and forks.
func led(voters string, wanted uint32, forks ...*peerspb.Fork) *peerspb.State {
	s := memberOf(voters, 1, 1)
	s.Leader, s.Wanted, s.Forks = s.Members[0].Id, wanted, forks
	return s
}

func foreign(s *peerspb.State) *peerspb.State    { s.Cluster = 2; return s }
func leaderless(s *peerspb.State) *peerspb.State { s.Leader = 0; return s }
func accuses(s *peerspb.State) *peerspb.State    { s.CallerRemoved = true; return s }

func forkOf(id uint64, removed string) *peerspb.Fork {
	f := &peerspb.Fork{Id: id}
	for _, name := range removed {
		f.Removals = append(f.Removals, &peerspb.Removal{Member: uint64(name), Position: int64(id)})
	}
	return f
}

func recoveryOf(id uint64, removed string, overrules ...uint64) *peerspb.Fork {
	f := forkOf(id, removed)
	f.Recovery, f.Overrules = true, overrules
	return f
}

func historyOf(s *peerspb.State) History {
	return History{
		State:   s,
		Has:     func(f *peerspb.Fork) bool { return slices.Contains(s.Forks, f) },
		Removed: func(id uint64) bool { return s.Revision > lineage.RestoreDistance/2 && !lists(s, id) },
	}
}

func TestJudge(t *testing.T) {
	type states = []*peerspb.State
	raised := func(s *peerspb.State) *peerspb.State { s.Revision = lineage.RestoreDistance; return s }
	founding := func(s *peerspb.State) *peerspb.State { s.Founding = true; return s }
	raisedTwice := func(s *peerspb.State) *peerspb.State { s.Revision = 2 * lineage.RestoreDistance; return s }
	withLearner := func() *peerspb.State {
		return with(leaderless(led("bcad", 3)), func(s *peerspb.State) { s.Members[3].Learner = true })
	}
	recovered, forced := recoveryOf(1, "bc"), forkOf(1, "bc")
	// The judge is b. "stays" has no rival, "reports" serves beside one, "yields" waits for the finding to last, and "stops" does not.
	for name, c := range map[string]struct {
		states states
		want   string
	}{
		"a whole cluster":                {states{led("abc", 3), led("abc", 3), led("abc", 3)}, "stays"},
		"a change of the leader":         {states{led("abc", 3), led("bac", 3), nil}, "stays"},
		"an ordinary removal":            {states{accuses(led("ac", 2)), leaderless(led("abc", 3)), accuses(led("ac", 2))}, "stays"},
		"a removal, and the same leader": {states{accuses(led("ac", 2)), led("abc", 3), nil}, "stays"},
		"a removal, and an election":     {states{raised(led("ba", 2)), raised(led("ba", 2)), raised(led("abc", 3))}, "stays"},
		"a removal before a recovery":    {states{accuses(led("a", 3, recoveryOf(1, "c"))), leaderless(led("abc", 3)), nil}, "stays"},
		"a recovery":                     {states{accuses(led("a", 3, recovered)), led("bca", 3), led("bca", 3)}, "stops"},
		"a recovery that has no leader":  {states{leaderless(led("a", 3, recovered)), led("bca", 3), led("bca", 3)}, "stops"},
		"a recovery of an older version": {states{raised(accuses(led("a", 3))), led("bca", 3), led("bca", 3)}, "stops"},
		"its own, by an older version":   {states{led("abc", 3), raised(led("b", 3)), led("abc", 3)}, "reports"},
		"two, by an older version":       {states{raisedTwice(accuses(led("a", 3))), raised(led("bc", 3)), raised(led("bc", 3))}, "reports"},
		"its own recovery":               {states{led("abc", 3), led("b", 3, recoveryOf(1, "ac")), led("abc", 3)}, "reports"},
		"two recoveries":                 {states{led("a", 3, recovered), led("b", 3, recoveryOf(2, "ac")), nil}, "yields"},
		"two, and a majority":            {states{led("a", 3, recovered), led("bc", 3, recoveryOf(2, "a")), nil}, "reports"},
		"an overruled recovery":          {states{led("a", 3, recovered), led("b", 3, recoveryOf(2, "ac", 1)), nil}, "reports"},
		"an image that leads alone":      {states{led("cab", 3), led("b", 1), led("cab", 3)}, "yields"},
		"beside such an image":           {states{led("a", 1), led("bca", 3), led("bca", 3)}, "reports"},
		"a forced member":                {states{accuses(led("a", 3, forced)), led("bca", 3), led("bca", 3)}, "reports"},
		"forced, and a silent voter":     {states{accuses(led("a", 3, forced)), led("bca", 3), nil}, "reports"},
		"forced, during an election":     {states{accuses(led("a", 3, forced)), leaderless(led("bca", 3)), leaderless(led("bca", 3))}, "reports"},
		"forced, and no election":        {states{accuses(led("a", 3, forced)), leaderless(led("bca", 3)), nil}, "yields"},
		"forced, and only a learner":     {states{accuses(led("a", 3, forced)), withLearner(), nil, withLearner()}, "yields"},
		"being the forced member":        {states{led("abc", 3), led("b", 3, forkOf(1, "ac")), led("abc", 3)}, "yields"},
		"another cluster's recovery":     {states{foreign(led("a", 3, recovered)), led("bca", 3), led("bca", 3)}, "reports"},
		"a stray, and no leader":         {states{foreign(led("a", 1)), leaderless(led("bca", 3)), nil}, "reports"},
		"a stray, and a silent spare":    {states{foreign(led("a", 3)), leaderless(led("b", 3)), nil}, "reports"},
		"a stray with a removed ID":      {states{raised(led("ba", 2)), raised(led("ba", 2)), foreign(led("abc", 3))}, "reports"},
		"a stray, and spares":            {states{foreign(led("a", 1)), led("bca", 3), led("bca", 3), empty(1), empty(2)}, "reports"},
		"a stray on a spare":             {states{led("ab", 2), led("ab", 2), empty(1), foreign(led("d", 5)), empty(2)}, "reports"},
		"a founding on the spares":       {states{nil, led("b", 1), founding(foreign(led("cde", 5))), nil, nil}, "stays"},
		"a pair's restored member":       {states{foreign(led("ab", 2)), raised(led("b", 2))}, "reports"},
		"a pair's lost member":           {states{raised(foreign(led("a", 2))), led("ba", 2)}, "yields"},
		"two restores of a pair":         {states{raised(foreign(led("a", 2))), raised(led("b", 2))}, "yields"},
		"a restore beside no pair":       {states{foreign(led("a", 3)), raised(led("b", 2)), empty(1)}, "yields"},
		"a restore beside a whole pair":  {states{foreign(led("ac", 2)), raised(led("b", 2)), foreign(led("ac", 2))}, "yields"},
		"another cluster's majority":     {states{foreign(led("ac", 3)), leaderless(led("abc", 3)), foreign(led("ac", 3))}, "yields"},
	} {
		s := surveyOf(c.states...)
		got := "stays"
		switch v := historyOf(c.states[1]).Judge(s, peersOf("abcde"[:len(s)])); {
		case v.Ranked:
			got = "stops"
		case v.Yield != nil:
			got = "yields"
		case len(v.Rivals) > 0:
			got = "reports"
		}
		if got != c.want {
			t.Errorf("%s: the member %s, want that it %s", name, got, c.want)
		}
	}
}

func TestWhoSharesAHistory(t *testing.T) {
	member := func() *peerspb.State {
		return with(led("abc", 3), func(s *peerspb.State) { s.Origin = new(uint64(7)) })
	}
	for name, c := range map[string]struct {
		change func(*peerspb.State)
		want   bool
	}{
		"the same origin":         {func(*peerspb.State) {}, true},
		"another origin":          {func(s *peerspb.State) { *s.Origin++ }, false},
		"an older version":        {func(s *peerspb.State) { s.Origin = nil }, true},
		"no leader":               {func(s *peerspb.State) { s.Leader = 0 }, true},
		"an unknown leader":       {func(s *peerspb.State) { s.Leader = 'x' }, false},
		"a fork":                  {func(s *peerspb.State) { s.Forks = []*peerspb.Fork{forkOf(1, "c")} }, false},
		"a fork without removals": {func(s *peerspb.State) { s.Forks = []*peerspb.Fork{forkOf(1, "")} }, true},
	} {
		s := surveyOf(with(member(), c.change), member())
		if got := historyOf(s[1].State).Shares(s[0]); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestVerdictSaysWhetherAForkLiesBetween(t *testing.T) {
	for name, c := range map[string]struct {
		a, b *peerspb.State
		want bool
	}{
		"their fork":      {led("a", 3, forkOf(1, "bc")), led("bca", 3), true},
		"our fork":        {led("abc", 3), led("b", 3, forkOf(1, "ac")), true},
		"another cluster": {foreign(led("a", 3)), led("bca", 3), false},
	} {
		if got := historyOf(c.b).Judge(surveyOf(c.a, c.b, nil), peersOf("abc")).Forked; got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestRecoveryBesideSupersededServerIsLossy(t *testing.T) {
	kept := with(memberOf("abc", 2, 9), func(s *peerspb.State) { s.Phase = peerspb.State_SUPERSEDED })
	if o := surveyOf(memberOf("abc", 1, 1), kept, empty(1)).Outage(observer); o.Newest != 'a' || !o.Lossy {
		t.Errorf("got %+v, want a recovery that needs --accept-loss", o)
	}
}

func TestNewcomerPrefersRecovery(t *testing.T) {
	old := with(led("bca", 3), func(s *peerspb.State) { s.Term = 9 })
	if got, err := surveyOf(led("a", 3, recoveryOf(1, "bc")), old, empty(1)).Led(); err != nil || got.Member != 'a' {
		t.Errorf("got %v, %v, want the member that has recovered", got, err)
	}
}

// Whatever one server answers, it stops a majority only with a recovery of that cluster.
func FuzzJudge(f *testing.F) {
	for _, s := range []*peerspb.State{led("a", 3, recoveryOf(1, "bc")), accuses(led("a", 1, forkOf(1, "bc"))), foreign(led("abc", 9))} {
		seed, _ := proto.Marshal(s)
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		x := new(peerspb.State)
		if proto.Unmarshal(data, x) != nil {
			return
		}
		s := surveyOf(x, led("bca", 3), led("bca", 3))
		if v := historyOf(s[1].State).Judge(s, peersOf("abc")); v.Yield != nil && (!v.Ranked || x.Cluster != 1) {
			t.Errorf("the majority yields to %v", x)
		}
	})
}

// Only a newer server of the same history keeps a superseded one from a recovery.
func TestMayRevive(t *testing.T) {
	superseded := func(member byte, index uint64) *peerspb.State {
		s := memberOf("abc", 1, index)
		s.Phase, s.Member = peerspb.State_SUPERSEDED, uint64(member)
		s.Forks = []*peerspb.Fork{forkOf(1, "d")}
		return s
	}
	for name, c := range map[string]struct {
		change  func(*peerspb.State)
		refusal string
	}{
		"a newer one":         {func(*peerspb.State) {}, "b has the newest data"},
		"an older one":        {func(s *peerspb.State) { s.LastIndex = 1 }, ""},
		"another cluster":     {func(s *peerspb.State) { s.Cluster = 2 }, ""},
		"another origin":      {func(s *peerspb.State) { s.Origin = new(uint64(7)) }, ""},
		"another fork":        {func(s *peerspb.State) { s.Forks = []*peerspb.Fork{forkOf(2, "d")} }, ""},
		"no fork":             {func(s *peerspb.State) { s.Forks = nil }, ""},
		"an unknown member":   {func(s *peerspb.State) { s.Member = 'x' }, ""},
		"one that removed it": {func(s *peerspb.State) { s.Members = s.Members[1:] }, ""},
		"a leaderless member": {func(s *peerspb.State) { s.Phase = peerspb.State_MEMBER }, ""},
		"a member that leads": {func(s *peerspb.State) { s.Phase, s.Leader = peerspb.State_MEMBER, 'b' }, "is being served"},
	} {
		t.Run(name, func(t *testing.T) {
			own := superseded('a', 5)
			if err := surveyOf(own, with(superseded('b', 9), c.change), nil).MayRevive(own); c.refusal == "" {
				assert.OK(t, err)
			} else {
				assert.Fails(t, err, c.refusal)
			}
		})
	}
}
