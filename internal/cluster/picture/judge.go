package picture

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// Verdict is what follows from a picture.
type Verdict struct {
	Well bool
	// Findings has the servers' conditions, and what only the whole picture shows. The most urgent comes first.
	Findings []health.Entry
	Promises condition.Answer
	// Doubts has a clause for each machine that has not answered and that no finding explains.
	Doubts []string
	// Notes has sentences about what needs no action.
	Notes []string
}

// judge collects a verdict.
type judge struct {
	*Picture
	Verdict
	// causes has a finding for each machine whose trouble is explained.
	causes map[string]condition.Name
	// cutOff has the machines whose own connections fail, so that their observations say nothing about the others.
	cutOff []string
}

// Judge returns the verdict. It does not change the picture.
func (p *Picture) Judge() Verdict {
	j := &judge{Picture: p, causes: map[string]condition.Name{}}
	j.Findings = health.Join(p.Overviews...)
	for _, m := range p.Machines {
		j.addOwnConditions(m)
	}
	for _, m := range p.Machines {
		j.judgeOutgoing(m)
	}
	for _, m := range p.Machines {
		j.judgeClock(m)
		j.judgePorts(m)
		j.judgeDatabase(m)
		j.judgeCopy(m)
		j.judgeSpareBackup(m)
		j.judgeSpareRoom(m)
		j.noteSlowness(m)
	}
	j.judgeAbsences()
	j.judgeSettings()
	j.correctPlans()
	j.blameDNS()
	j.guardQuorum()
	j.alignQuotas()
	j.dropEchoes()
	health.Sort(j.Findings)
	j.Promises = j.promises()
	for _, m := range p.Machines {
		if doubt := j.doubtAbout(m); doubt != "" {
			j.Doubts = append(j.Doubts, doubt)
		}
	}
	j.Well = j.Promises.Well() && health.Well(j.Findings) && len(j.Doubts) == 0
	return j.Verdict
}

// addOwnConditions adds what a machine without an overview says about itself, and what its next start would say.
func (j *judge) addOwnConditions(m *Machine) {
	var own []serverinfo.Condition
	if m.Overview == nil && m.Self != nil {
		own = m.Self.Conditions
	}
	if j.reported(m, condition.RestartUnsafe, condition.CertificateUnusable, condition.StorageFailing) == "" { // the server knows its own files better
		own = slices.Concat(own, m.NextStart)
	}
	for _, c := range own {
		if condition.Severity(c.Severity) == condition.Advice {
			continue
		}
		if m.Overview == nil {
			j.causes[m.Name] = cmp.Or(j.causes[m.Name], condition.Name(c.Name))
		}
		j.Findings = health.Add(j.Findings, m.Name, &usagepb.Condition{
			Name: c.Name, Severity: c.Severity, SinceUnixMs: max(c.Since.UnixMilli(), 0), Text: c.Text,
			Remedy: c.Remedy, Command: condition.Words[[]byte](c.Command), Plan: c.Plan,
		})
	}
}

// add adds a finding of the picture itself. It explains the trouble of one machine.
func (j *judge) add(about *Machine, name condition.Name, text string, plan remedy.Plan) {
	e := health.Entry{Name: name, Severity: name.Kind().Severity, Since: j.Now.UTC(), Servers: []string{about.Name}, Text: text, Whole: true}
	e.SetPlan(plan.At(j.site(about)))
	j.Findings = append(j.Findings, e)
	j.causes[about.Name] = cmp.Or(j.causes[about.Name], name)
}

// reported returns the name of one of these conditions that a machine reports itself, or "".
func (j *judge) reported(m *Machine, names ...condition.Name) condition.Name {
	for _, e := range j.Findings {
		if slices.Contains(names, e.Name) && slices.Contains(e.Servers, m.Name) {
			return e.Name
		}
	}
	return ""
}

// correctPlans keeps a plan from starting or replacing a machine that runs. A server sees only that another is missing, and so advises to
// start it, or else to replace it.
func (j *judge) correctPlans() {
	for i := range j.Findings {
		e := &j.Findings[i]
		if len(e.Plan) == 0 || e.Plan[0].If != "" || len(e.Plan[0].Steps) != 1 || e.Plan[0].Steps[0].Action != remedy.ActionStart {
			continue
		}
		start, others := e.Plan[0].Steps[0], slices.DeleteFunc(slices.Clone(e.Plan[1:]), j.opensStopped)
		if slices.ContainsFunc(start.Machines, func(name string) bool { return j.Named(name) != nil && j.Named(name).State() >= Runs }) {
			others = nil
		}
		e.SetPlan(remedy.Do(j.stepsFor(e.Name, start)...).Or(others))
	}
}

// opensStopped reports whether a way only opens the ports of servers that are known to be stopped. A recorded machine that ran
// behind a firewall would call the others.
func (j *judge) opensStopped(w remedy.Way) bool {
	return !slices.ContainsFunc(w.Steps, func(s remedy.Step) bool {
		if s.Action != remedy.ActionOpen || len(s.Machines) != 1 || j.Named(s.Machines[0]) == nil {
			return true
		}
		m := j.Named(s.Machines[0])
		return m.Stopped == nil && !(m.Recorded() && m.anyObservation(func(s Observation) bool { return s.forMachines().Reach == Refused }))
	})
}

// guardQuorum keeps the plans from together emptying so many voters that the others have no quorum, unless they name that loss. Each member
// judges its own files, and counts on the others for a fresh copy.
func (j *judge) guardQuorum() {
	empties := func(w remedy.Way, m *Machine) bool {
		stops := slices.ContainsFunc(w.Steps, func(s remedy.Step) bool { return s.Action == remedy.ActionStop })
		return stops && w.Loses == "" && slices.ContainsFunc(w.Steps, func(s remedy.Step) bool {
			return (s.Action == remedy.ActionMoveAway || s.Action == remedy.ActionStart && s.Value == remedy.Empty) && slices.Contains(s.Machines, m.Name)
		})
	}
	votes := func(m *Machine) bool { return !j.Shared && (m.Role == Leader || m.Role == Voter) }
	emptied := j.names(func(m *Machine) bool {
		return votes(m) && slices.ContainsFunc(j.Findings, func(e health.Entry) bool {
			return slices.ContainsFunc(e.Plan, func(w remedy.Way) bool { return empties(w, m) })
		})
	})
	if len(emptied) < 2 || 2*len(emptied) < len(j.names(votes)) {
		return
	}
	for i := range j.Findings {
		e := &j.Findings[i]
		unsafe := func(w remedy.Way) bool {
			return len(j.names(func(m *Machine) bool { return votes(m) && empties(w, m) })) > 0
		}
		if rest := slices.DeleteFunc(slices.Clone(e.Plan), unsafe); len(rest) > 0 && len(rest) < len(e.Plan) {
			e.SetPlan(rest)
		}
	}
}

// dropEchoes keeps only one of the findings of a name that merely point to the same cause: the one that most servers report.
func (j *judge) dropEchoes() {
	all := j.Findings
	j.Findings = []health.Entry{}
	for _, e := range all {
		follows := len(e.Plan) == 1 && e.Plan[0].Steps[0].Action == remedy.ActionFollow
		switch i := slices.IndexFunc(j.Findings, func(kept health.Entry) bool { return kept.Name == e.Name && kept.Remedy == e.Remedy }); {
		case !follows || i < 0:
			j.Findings = append(j.Findings, e)
		case len(e.Servers) > len(j.Findings[i].Servers):
			j.Findings[i] = e
		}
	}
}

// stepsFor replaces a step that starts machines, of which not all may be stopped. It is in the plan of the given finding.
func (j *judge) stepsFor(finding condition.Name, start remedy.Step) (steps []remedy.Step) {
	var stopped, hanging []string
	for _, name := range start.Machines {
		switch m, cause := j.Named(name), j.causes[name]; {
		case m != nil && m.anyObservation(func(s Observation) bool { return s.TooOld }):
			steps = append(steps, remedy.Upgrade().On(name).Noting("It "+release.ErrTooOld.Error()))
		case cause != "" && cause != finding && cause != condition.MemberAway: // member_away says only that it is missing
			if !slices.ContainsFunc(steps, func(s remedy.Step) bool { return s.Target == string(cause) }) {
				steps = append(steps, remedy.Follow(cause))
			}
		case m != nil && m.State() == Hangs:
			hanging = append(hanging, name)
		case m == nil || m.State() <= Down:
			stopped = append(stopped, name)
		}
	}
	if len(stopped) > 0 || len(start.Machines) == 0 {
		steps = append(steps, start.On(stopped...))
	}
	if len(hanging) > 0 {
		restart := remedy.Do(remedy.Restart().On(hanging...).Noting("A very busy machine looks the same, and so does a network that drops large packets"))
		steps = append(steps, restart.At(j.site(j.Named(hanging[0]))).Steps()...)
	}
	if len(steps) == 0 {
		steps = append(steps, remedy.Wait("the machines have connected to each other").Noting("All of them run"))
	}
	return steps
}

func (j *judge) promises() condition.Answer {
	var holding []condition.Condition
	relevant := slices.DeleteFunc(slices.Clone(j.Findings), j.concernsOnlySpares)
	for _, e := range relevant {
		holding = append(holding, condition.Condition{Name: e.Name})
	}
	if len(j.Overviews) == 0 {
		if len(j.Machines) == 1 && j.Machines[0].Role == Spare {
			return askAMember
		}
		return j.withoutAnswers(holding)
	}
	silent := j.names(func(m *Machine) bool { return m.Overview == nil && j.counts(m) })
	answer := health.JoinPromises(j.Overviews, relevant, silent)
	// The others have just shown a commit. A machine that serves nobody takes nothing from that, but one that runs unseen may be a rival.
	idle := func(name string) bool {
		m := j.Named(name)
		return m != nil && m.Overview == nil && (m.State() == Down || m.State() == Hangs || m.Self != nil && m.Self.Waits != "")
	}
	ofServing := slices.DeleteFunc(relevant, func(e health.Entry) bool {
		return len(e.Servers) > 0 && !slices.ContainsFunc(e.Servers, func(name string) bool { return !idle(name) })
	})
	serves := health.JoinPromises(j.Overviews, ofServing, slices.DeleteFunc(slices.Clone(silent), idle))[condition.Serves]
	if serves.State == condition.Kept && len(silent) > 0 {
		serves.Text = fmt.Sprintf("with %d of %d servers", len(j.Overviews), len(j.Overviews)+len(silent))
	}
	answer[condition.Serves] = serves
	return answer
}

// withoutAnswers returns the promises of a store of which no server has given an overview.
func (j *judge) withoutAnswers(holding []condition.Condition) condition.Answer {
	answer := condition.Unanswered("").Despite(holding)
	if len(j.Machines) == 1 { // it may never have aimed at that
		answer[condition.Failover] = condition.Evidence{State: condition.NotKnown}
	}
	stopped := j.names(func(m *Machine) bool { return m.Recorded() && m.State() == Down })
	if len(holding) > 0 && len(stopped) == len(j.Machines) {
		answer[condition.Serves] = condition.Weigh(condition.KeptUnless(holding...))
	}
	return answer
}

// askAMember is for a spare that cannot ask the members, because it has no key of a machine.
var askAMember = func() condition.Answer {
	answer := condition.Answer{}
	for _, p := range condition.Promises {
		answer[p] = condition.Evidence{State: condition.NotShown, Text: "only a member knows"}
	}
	return answer
}()

// counts reports whether the promises depend on a machine. They do not depend on one that is outside of the members.
func (j *judge) counts(m *Machine) bool {
	return m.ID != 0 || j.Shared || len(m.Seen) == 0 && m.Role != Spare
}

func (j *judge) concernsOnlySpares(e health.Entry) bool {
	return len(j.Overviews) > 0 && len(e.Servers) > 0 && !slices.ContainsFunc(e.Servers, func(name string) bool {
		m := j.Named(name)
		return m == nil || j.counts(m)
	})
}

func (j *judge) lacksLeader() bool {
	return slices.ContainsFunc(j.Findings, func(e health.Entry) bool { return e.Name == condition.NoLeader })
}

// doubtAbout returns why a machine is not known to be well, unless a finding says so.
func (j *judge) doubtAbout(m *Machine) string {
	switch {
	case m.Overview != nil, m.Role == Spare, j.causes[m.Name] != "":
		return ""
	case m.Self != nil && m.Self.Waits != "" && j.lacksLeader():
		cause, _, _ := strings.Cut(m.Self.Waits, ". ") // the rest is the plan of that finding
		return m.Name + " does not serve yet: " + cause
	case m.Role == Waiting, m.Self != nil && m.Self.Waits != "":
		return m.Name + " does not serve yet: " + m.Self.Waits
	case m.State() == Runs && m.Error != "":
		return m.Name + " runs, but this command cannot ask it: " + m.Error
	case m.Error != "":
		return m.Name + " did not respond: " + m.Error
	}
	return m.Name + " did not respond"
}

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
