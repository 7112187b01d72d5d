package conditions

import (
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/status/condition"
)

// A scene brings about a condition. It returns the server that has it, and what an operator does about it. The cure gets the printed
// command. If the cure is nil, that command is all that it takes.
type scene func(*testing.T) (*server, cure)

type cure func(command string)

var scenes = map[condition.Name]scene{
	condition.NoLeader:       noLeader,
	condition.MemberAway:     memberAway,
	condition.NoReplacement:  noReplacement,
	condition.OneDisk:        oneDisk,
	condition.NoFailover:     noFailover,
	condition.WitnessFailing: witnessFailing,
	condition.WitnessUnused:  witnessUnused,
	condition.AwaitsPartner:  awaitsPartner,
	condition.RivalCluster:   rivalCluster,
}

func TestEveryCondition(t *testing.T) {
	t.Parallel()
	others := elsewhere(t)
	for _, kind := range condition.Kinds {
		if slices.Contains(others, kind.Name) || waitingScenes[kind.Name] != nil || situations[kind.Name] != nil || emptyServers[kind.Name] != nil {
			continue
		}
		t.Run(string(kind.Name), func(t *testing.T) {
			if scenes[kind.Name] == nil {
				t.Fatal("the condition has no case")
			}
			t.Parallel()
			s, cure := scenes[kind.Name](t)
			if command := s.shows(kind.Name); cure == nil {
				paste(t, command)
			} else {
				cure(command)
			}
			s.ends(kind.Name)
			s.put("k", 1)
		})
	}
}
