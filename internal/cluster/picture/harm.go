package picture

import (
	"slices"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// A server makes its plans from what it sees itself, and the picture sees more. This file drops the ways that the picture shows to be
// harmful. It never adds or changes one. A condition without a way still tells the operator what to find out.

func (j *judge) dropHarmful() {
	health.DropHarmful(j.Findings)
	for i, c := range j.Findings {
		if slices.ContainsFunc(c.Plan, j.startsBlindly) { // its other ways give that machine up
			j.Findings[i].Plan = nil
		} else {
			j.Findings[i].Plan = c.Plan.Without(j.costsQuorum)
		}
	}
}

// startsBlindly reports whether a way begins by starting a server that may not be stopped. Its author is then only cut off from that server.
// Any start is blind while a server is in its own start: that one may just have been restored, and the others have the old data.
func (j *judge) startsBlindly(w remedy.Way) bool {
	first := w.Steps[0]
	return first.Action == remedy.ActionStart && slices.ContainsFunc(j.Machines, func(m *Machine) bool {
		starting := m.Self != nil && m.Self.Waits != "" && !m.Self.Spare && len(m.Self.Conditions) == 0 && !j.hasLeader()
		return starting || slices.Contains(first.Machines, m.Name) && !m.mayBeStopped()
	})
}

// mayBeStopped reports whether nothing speaks against that. A name without an address, or a stranger at the port, needs more than a start.
func (m *Machine) mayBeStopped() bool {
	return m.Stopped != nil || m.State() <= Down && !m.anyObservation(func(s Observation) bool {
		return slices.Contains([]Reach{NoName, NoDNS, Foreign}, s.forMachines().Reach)
	})
}

// costsQuorum reports whether a way that needs no choice would stop a voter that a working cluster cannot spare.
func (j *judge) costsQuorum(w remedy.Way) bool {
	if w.If != "" || j.Shared || !j.hasLeader() {
		return false
	}
	votes := func(m *Machine) bool { return m.Role == Leader || m.Role == Voter }
	on := func(action remedy.Action) []string {
		return j.names(func(m *Machine) bool {
			return votes(m) && slices.ContainsFunc(w.Steps, func(s remedy.Step) bool {
				return s.Action == action && (slices.Contains(s.Machines, m.Name) || slices.Contains(s.Machines, remedy.AllServers))
			})
		})
	}
	needs := func(stopped ...string) bool {
		voters := len(j.names(votes))
		left := len(j.names(func(m *Machine) bool { return votes(m) && j.isReliable(m) && !slices.Contains(stopped, m.Name) }))
		// A single server or a pair has nothing to spare. One of them may pause if nothing else is wrong.
		return len(stopped) > 0 && left <= voters/2 && (len(stopped) > 1 || left < voters-1)
	}
	return needs(on(remedy.ActionStop)...) || slices.ContainsFunc(on(remedy.ActionRestart), func(name string) bool { return needs(name) })
}

// isReliable reports whether a member has a leader, and no critical condition of its own.
func (j *judge) isReliable(m *Machine) bool {
	return m.knowsLeader() && !slices.ContainsFunc(j.Findings, func(c condition.Condition) bool {
		return c.Severity() == condition.Critical && !c.Name.Kind().OfStore && slices.Contains(c.Servers, m.Name)
	})
}
