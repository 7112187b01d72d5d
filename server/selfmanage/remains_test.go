package selfmanage

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestCoveredBy(t *testing.T) {
	fork := []*peerspb.Fork{{Id: 7}}
	for name, c := range map[string]struct {
		change  func(*Remains, *peerspb.State)
		covered bool
	}{
		"the same history":    {func(*Remains, *peerspb.State) {}, true},
		"the same recovery":   {func(r *Remains, s *peerspb.State) { r.Forks, s.Forks = fork, fork }, true},
		"no Raft log":         {func(r *Remains, _ *peerspb.State) { r.Origin = nil }, true},
		"nothing is readable": {func(r *Remains, _ *peerspb.State) { *r = Remains{End: new(peerspb.End)} }, true},
		"an unknown cluster":  {func(r *Remains, _ *peerspb.State) { r.Cluster = 0 }, false},
		"another cluster":     {func(r *Remains, _ *peerspb.State) { r.Cluster++ }, false},
		"another restore":     {func(r *Remains, _ *peerspb.State) { *r.Origin++ }, false},
		"their recovery":      {func(_ *Remains, s *peerspb.State) { s.Forks = fork }, false},
		"our recovery":        {func(r *Remains, _ *peerspb.State) { r.Forks = fork }, false},
		"newer writes":        {func(_ *Remains, s *peerspb.State) { s.LacksEnd = new(true) }, false},
		"an older leader":     {func(_ *Remains, s *peerspb.State) { s.LacksEnd = nil }, false},
		"a doubt":             {func(r *Remains, _ *peerspb.State) { r.Doubt = errors.New("doubt") }, false},
	} {
		r := Remains{Cluster: 1, Origin: new(uint64(2)), End: &peerspb.End{Position: 3}}
		leader := &peerspb.State{Cluster: 1, Origin: new(uint64(2)), LacksEnd: new(false)}
		c.change(&r, leader)
		if err := r.CoveredBy(leader); (err == nil) != c.covered {
			t.Errorf("%s: got the error %v, want covered=%t", name, err, c.covered)
		}
	}
}

func TestLeaderIsFoundByClusterAndID(t *testing.T) {
	namesake := with(foreign(led("c", 1)), func(s *peerspb.State) { s.Member = 'c' })
	s := surveyOf(namesake, led("cb", 2), led("cb", 2))
	assert.Equal(t, s.Leader(s[1].State), s[2].State)
	assert.Equal(t, s[:2].Leader(s[1].State), nil)
}
