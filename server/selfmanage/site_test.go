package selfmanage

import (
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// After a restore on a, every server gives the same remedy for b and c.
func TestPlansAfterRestore(t *testing.T) {
	kept := func() *peerspb.State {
		return with(at(original, memberOf("abc", 1, 1)), func(s *peerspb.State) { s.Phase = peerspb.State_SUPERSEDED })
	}
	own := at(restored, foreign(led("a", 3)))
	down, waiting := surveyOf(own, nil, nil), surveyOf(own, kept(), kept())
	packaged, inDir := Installation{Packaged: true}, Installation{Dir: "/b"}
	onA := func(i Installation, s Survey) remedy.Plan {
		return Site{Name: "a", Installation: i}.Gather(Missing{Servers: s[1:], Restored: true, Outvoting: true})
	}
	onB := func(i Installation) remedy.Plan {
		return Site{Name: "b", DataDir: "/data", Installation: i}.Choose(Choice{Own: waiting[1].State, Survey: waiting, Restored: true})
	}
	for name, c := range map[string]struct {
		plan remedy.Plan
		want string
	}{
		"a, while they are down": {onA(packaged, down), "run b c: keelson restore --local --rejoin; "},
		"a, while they wait":     {onA(packaged, waiting), "run b c: keelson restore --local --rejoin; "},
		"a, with --dir":          {onA(inDir, down), "run b c: keelson restore --dir=DIR --rejoin; start b c: ; "},
		"a, with flags":          {onA(Installation{}, down), "move_away b c: ; start b c: ; "},
		"b":                      {onB(packaged), "run b: keelson restore --local --rejoin; "},
		"b, with --dir":          {onB(inDir), "stop b: ; run b: keelson restore --dir=/b --rejoin; start b: ; "},
		"b, with flags":          {onB(Installation{}), "run b: keelson member accept --data-dir=/data; "},
	} {
		t.Run(name, func(t *testing.T) {
			assert.Equal(t, outline(c.plan[0]), c.want)
			assert.Equal(t, c.plan[0].Loses != "", true)
		})
	}
}

// Servers with the data of an earlier history elect a leader on it, if they do not reach the restored or recovered member.
func TestOnlyMembersAreStartedWithoutACondition(t *testing.T) {
	site, silent := Site{Name: "a"}, surveyOf(led("a", 3), nil, nil)[1:]
	assert.Equal(t, site.Gather(Missing{Servers: silent}).String(), "Start the server on b and c")
	for _, m := range []Missing{{Servers: silent, Outvoting: true}, {Servers: silent, Outvoting: true, Restored: true}} {
		if plan := site.Gather(m); plan[0].If == "" {
			t.Errorf("%+v: the first way has no condition: %v", m, plan)
		}
	}
}

// A superseded server does not join a revived one that has the same writes, so the plan must tell it to.
func TestRevivalBringsInAllSupersededServers(t *testing.T) {
	kept := func(member, index uint64) *peerspb.State {
		return with(at(original, memberOf("abc", 1, index)), func(s *peerspb.State) { s.Phase, s.Member = peerspb.State_SUPERSEDED, member })
	}
	const (
		before = "stop a: ; move_away a: ; "
		after  = "start a: ; "
	)
	for name, c := range map[string]struct {
		c    *peerspb.State
		want string
	}{
		"c is silent": {nil, "run b: keelson member recover --accept-loss --data-dir=/data; "},
		"c is older":  {kept('c', 4), "run b: keelson member recover --accept-loss --data-dir=/data; wait : ; run c: keelson member accept --local; "},
		"c is newer":  {kept('c', 6), "run c: keelson member recover --accept-loss --local; wait : ; run b: keelson member accept --data-dir=/data; "},
	} {
		t.Run(name, func(t *testing.T) {
			survey := surveyOf(at(restored, foreign(led("a", 3))), kept('b', 5), c.c)
			plan := Site{Name: "b", DataDir: "/data"}.Choose(Choice{Own: survey[1].State, Survey: survey, Restored: true})
			assert.Equal(t, outline(plan[1]), before+c.want+after)
		})
	}
}

// outline returns the action, the machines and the command of each step.
func outline(way remedy.Way) (text string) {
	for _, step := range way.Steps {
		text += string(step.Action) + " " + remedy.Words(step.Machines).String() + ": " + step.Words.String() + "; "
	}
	return text
}
