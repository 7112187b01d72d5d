package picture

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// A server makes its plans from what it sees itself, and the picture sees more. This file withholds the ways that the picture shows to be
// harmful or useless. It never adds a step. A condition without a sure way still tells the operator what to find out.

func (j *judge) dropHarmful() {
	health.DropHarmful(j.Findings)
	for i, c := range j.Findings {
		plan := c.Plan.Without(j.costsQuorum)
		switch started := j.startedBy(plan); {
		case len(started) == 0:
		case j.isAnyStarting(), slices.ContainsFunc(started, func(m *Machine) bool { return m.State() >= Hangs }):
			plan = nil // its author is only cut off from that server, and the other ways would give the server up
		case !slices.ContainsFunc(started, (*Machine).mayBeStopped):
			plan[0].If = cmp.Or(plan[0].If, "the machine is on, and nothing keeps its server from starting")
		}
		j.Findings[i].Plan = plan
	}
}

// startedBy returns the machines whose servers a plan starts as its first step.
func (j *judge) startedBy(p remedy.Plan) []*Machine {
	if len(p) == 0 || p[0].Steps[0].Action != remedy.ActionStart {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(j.Machines), func(m *Machine) bool { return !slices.Contains(p[0].Steps[0].Machines, m.Name) })
}

// isAnyStarting reports whether a server has not yet found out what it lacks. It may just have been restored, and a start of the others
// would then bring the old data back.
func (j *judge) isAnyStarting() bool {
	return !j.hasLeader() && slices.ContainsFunc(j.Machines, func(m *Machine) bool {
		return m.Self != nil && m.Self.Waits != "" && !m.Self.Spare && len(m.Self.Conditions) == 0
	})
}

// mayBeStopped reports whether a start could be enough. A machine whose server is stopped refuses connections, and is not silent.
func (m *Machine) mayBeStopped() bool {
	if m.Stopped != nil {
		return len(m.NextStart) == 0
	}
	return !m.anyObservation(func(s Observation) bool { return s.forMachines().Reach != "" && s.forMachines().Reach != Refused })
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
