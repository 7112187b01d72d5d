package selfmanage

import (
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/remedy"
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
		return Site{Name: "a", Installation: i}.Gather(Missing{Servers: s[1:], Own: own, SinceRestore: true})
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
			got := ""
			for _, step := range c.plan[0].Steps {
				got += string(step.Action) + " " + remedy.Words(step.Machines).String() + ": " + step.Words.String() + "; "
			}
			assert.Equal(t, got, c.want)
			assert.Equal(t, c.plan[0].Loses != "", true)
		})
	}
}
