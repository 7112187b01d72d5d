package picture

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// judgeAbsences makes one finding of the machines that are missing. Each server reports only that it has no connection to them.
func (j *judge) judgeAbsences() {
	absent := slices.DeleteFunc(slices.Clone(j.Machines), func(m *Machine) bool { return j.absence(m) == "" })
	text := j.describeAbsent(absent)
	if len(absent) == 0 {
		return
	}
	found := j.takeAbsence()
	if found == nil {
		absent = slices.DeleteFunc(absent, func(m *Machine) bool { return j.causes[m.Name] != "" })
		if len(absent) == 0 {
			return
		}
		found = j.ownAbsence(absent)
	}
	found.Text, found.Whole = text, true
	if len(absent) == 1 && absent[0].State() == Down {
		found.SetPlan(j.withOtherCauses(absent[0], found.Plan))
	}
	j.Findings = append(j.Findings, *found)
	for _, m := range absent {
		j.causes[m.Name] = cmp.Or(j.causes[m.Name], condition.MemberAway)
	}
}

// absence returns what is to be said of a machine that is down or hangs, in the singular. It returns "" for any other.
func (j *judge) absence(m *Machine) string {
	since := j.awaySince(m)
	switch state := m.State(); {
	case m.Leaving() && m.ID == 0: // its eviction ends without it
		return ""
	case state == Hangs:
		return "is not responding, although the port is open"
	case state != Down:
		return ""
	case since.IsZero():
		return "is down"
	}
	return "has been down since " + Moment(since, j.Now)
}

// describeAbsent names those machines together of which the same is to be said.
func (j *judge) describeAbsent(absent []*Machine) string {
	var predicates, clauses []string
	for _, m := range absent {
		if predicate := j.absence(m); !slices.Contains(predicates, predicate) {
			predicates = append(predicates, predicate)
		}
	}
	for _, predicate := range predicates {
		names := j.names(func(m *Machine) bool { return j.absence(m) == predicate })
		if verb, rest, _ := strings.Cut(predicate, " "); len(names) > 1 {
			predicate = map[string]string{"is": "are", "has": "have"}[verb] + " " + rest
		}
		clauses = append(clauses, remedy.List(names)+" "+predicate)
	}
	return strings.Join(clauses, ", and ")
}

// takeAbsence removes the servers' reports of missing members, and returns them as one. It returns nil if there is none.
func (j *judge) takeAbsence() (sum *health.Entry) {
	j.Findings = slices.DeleteFunc(j.Findings, func(e health.Entry) bool {
		switch {
		case e.Name != condition.MemberAway:
			return false
		case sum == nil:
			sum = &e
		default:
			sum.Servers = slices.Compact(slices.Sorted(slices.Values(slices.Concat(sum.Servers, e.Servers))))
			merged, _ := sum.Plan.MergeShared(e.Plan)
			sum.SetPlan(merged)
		}
		return true
	})
	return sum
}

// ownAbsence is for machines that no server reports: a spare, or the only server.
func (j *judge) ownAbsence(absent []*Machine) *health.Entry {
	e := &health.Entry{Name: condition.MemberAway, Severity: condition.MemberAway.Kind().Severity, Since: j.Now.UTC()}
	for _, m := range absent {
		e.Servers = append(e.Servers, m.Name)
	}
	plan := remedy.Do(remedy.Start().On(e.Servers...))
	if m := absent[0]; len(absent) == 1 && m.Recorded() && !m.Local && len(j.Overviews) > 0 {
		member := j.Named(j.Overviews[0].GetResponder().GetName())
		if member != nil { // --local finds the server's directory, wherever it is
			plan = plan.OrIf(m.Name+" is gone for good", remedy.Run("remove it", "keelson", "member", "evict", m.Name, "--local").On(member.Name))
		}
	}
	e.SetPlan(plan.At(j.site(absent[0])))
	return e
}

// withOtherCauses adds to the plan for a machine that is down what the others have seen at its address.
func (j *judge) withOtherCauses(m *Machine, plan remedy.Plan) remedy.Plan {
	if len(plan) == 0 || plan[0].Steps[0].Action != remedy.ActionStart || m.Stopped != nil {
		return plan
	}
	i := slices.IndexFunc(m.Seen, func(s Observation) bool { return s.forMachines().fails() })
	if i < 0 {
		return plan
	}
	port := m.Seen[i].forMachines()
	switch port.Reach {
	case Refused: // the machine is there, and its server is not
		if len(plan[0].Steps[0].Words) == 0 {
			return plan
		}
		return plan.Noting("If that fails, keelson status --local there names the cause. If the package was removed, the data survives its reinstallation")
	case NoName: // see blameDNS
		return plan
	case Foreign:
		other := remedy.StopOther("the program that responds at " + port.Address + " in place of " + m.Name)
		return remedy.If(m.Name+" is still at that address", other, plan[0].Steps[0]).Or(plan[1:])
	}
	first := plan[:1].Map(func(s remedy.Step) remedy.Step {
		return s.Noting("Its address is " + port.Address + ", and " + failures[port.Reach] + ". So the machine may be off")
	})
	if !slices.ContainsFunc(plan.Steps(), func(s remedy.Step) bool { return s.Action == remedy.ActionOpen }) {
		first = first.OrIf(m.Name+" runs at that address", remedy.Open(port.Address, "the other machines").On(m.Name))
	}
	return first.Or(plan[1:])
}

// Moment returns a time for a reader whose clock shows now. It leaves out today's date.
func Moment(t, now time.Time) string {
	if t = t.In(now.Location()); t.Format(time.DateOnly) == now.Format(time.DateOnly) {
		return t.Format("15:04")
	}
	return t.Format("2006-01-02 15:04")
}
