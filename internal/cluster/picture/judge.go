package picture

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// Verdict is what follows from a picture.
type Verdict struct {
	Well bool
	// Findings has the servers' conditions, and what only the whole picture shows. The most urgent comes first.
	Findings []condition.Condition
	Promises condition.Answer
	// Doubts has a clause for each reason why the store is not known to be well, apart from the findings.
	Doubts []string
	// Notes has sentences about what needs no action.
	Notes []string
}

// judge collects a verdict.
type judge struct {
	*Picture
	Verdict
}

// Judge returns the verdict. It does not change the picture.
func (p *Picture) Judge() Verdict {
	j := &judge{Picture: p}
	j.Findings = health.Join(p.Overviews...)
	for _, m := range p.Machines {
		j.addOwnConditions(m)
	}
	j.reportAbsent()
	for _, m := range p.Machines {
		j.reportPorts(m)
		j.reportClock(m)
		j.reportCopy(m)
		j.reportDatabase(m)
		j.reportBackup(m)
		j.reportSpareRoom(m)
	}
	j.reportSettings()
	health.Sort(j.Findings)
	j.dropHarmful()
	j.Promises = j.promises()
	j.addDoubts()
	j.Well = j.Promises.Well() && health.Well(j.Findings) && len(j.Doubts) == 0
	return j.Verdict
}

// addOwnConditions adds what a machine without an overview says about itself, and what its next start would say.
func (j *judge) addOwnConditions(m *Machine) {
	var own []condition.Condition
	if m.Overview == nil && m.Self != nil && m.State() != Hangs { // the info file of a server that hangs is out of date
		own = m.Self.Conditions
	}
	if !j.reports(m, condition.RestartUnsafe, condition.CertificateUnusable, condition.StorageFailing) { // the server knows its own files better
		own = slices.Concat(own, m.NextStart)
	}
	for _, c := range own {
		if c.Severity() != condition.Advice {
			j.Findings = health.Add(j.Findings, m.Name, c)
		}
	}
}

// add adds a finding of the picture itself. Its text names the machines.
func (j *judge) add(about *Machine, name condition.Name, text string, plan remedy.Plan) {
	j.Findings = append(j.Findings, condition.Condition{
		Name: name, Since: j.Now.UTC(), Servers: []string{about.Name}, Text: text, Whole: true, Plan: plan.At(j.site(about)),
	})
}

// reports reports whether a machine has one of these conditions.
func (j *judge) reports(m *Machine, names ...condition.Name) bool {
	return slices.ContainsFunc(j.Findings, func(c condition.Condition) bool {
		return slices.Contains(names, c.Name) && slices.Contains(c.Servers, m.Name)
	})
}

// isTroubled reports whether a finding says what is wrong with a machine. The findings about others that it merely reports do not count.
func (j *judge) isTroubled(m *Machine) bool {
	return slices.ContainsFunc(j.Findings, func(c condition.Condition) bool {
		return c.Severity() != condition.Advice && slices.Contains(c.Servers, m.Name)
	})
}

// reportAbsent makes one finding of the machines that are down or hang. The servers report only that they have no connection to those
// machines, so the text with the evidence takes the place of theirs. The plan stays that of the best server, which knows the history.
func (j *judge) reportAbsent() {
	var absent []*Machine
	var seen []string
	for _, m := range j.Machines {
		if text := j.absence(m); text != "" {
			absent, seen = append(absent, m), append(seen, text)
		}
	}
	if len(absent) == 0 {
		return
	}
	isAbsence := func(c condition.Condition) bool { return c.Name == condition.MemberAway }
	found := condition.Condition{Name: condition.MemberAway, Since: j.Now.UTC(), Servers: j.names(func(m *Machine) bool { return slices.Contains(absent, m) })}
	if i := slices.IndexFunc(j.Findings, isAbsence); i >= 0 {
		found = j.Findings[i]
	} else if len(absent) == 1 && j.isTroubled(absent[0]) { // its own finding says more
		return
	} else {
		found.Plan = j.start(absent).At(j.site(absent[0]))
	}
	if m := absent[0]; m.State() == Hangs {
		found.Plan = remedy.Do(remedy.Restart().On(m.Name)).At(j.site(m))
	}
	found.Text, found.Whole = strings.Join(seen, ". Also, "), true
	j.Findings = append(slices.DeleteFunc(j.Findings, isAbsence), found)
}

// start returns the plan for machines that no server reports. Without a leader, nobody knows whether their data is still wanted.
func (j *judge) start(absent []*Machine) remedy.Plan {
	start := remedy.Start().On(j.names(func(m *Machine) bool { return slices.Contains(absent, m) })...)
	if j.hasLeader() || slices.ContainsFunc(absent, func(m *Machine) bool { return m.Stopped != nil && m.Stopped.Alone }) {
		return remedy.Do(start)
	}
	if j.isAnyStarting() {
		return nil
	}
	const findOut = "Find out whether one of the machines was restored from a backup. If none was, start the servers. " +
		"Otherwise start the restored one, and run the status there"
	return remedy.Quote(findOut, nil).OrIf("no machine was restored", start)
}

// absence returns what was seen of a machine that is down or hangs. It returns "" for any other.
func (j *judge) absence(m *Machine) (text string) {
	switch state := m.State(); {
	case m.Leaving() && m.ID == 0: // its eviction ends without it
		return ""
	case m.Stopped != nil:
		text = "the server on " + m.Name + " is not running"
	case state == Hangs:
		i := slices.IndexFunc(m.Seen, func(s Observation) bool { return s.forMachines().Reach == Open })
		text = fmt.Sprintf("%s does not respond, although %s accepts connections", m.Name, m.Seen[i].forMachines().Address)
	case state == Down:
		text, _ = m.unreachable(Observation.forMachines)
	default:
		return ""
	}
	if since := j.awaySince(m); !since.IsZero() {
		text += ". It has been missing since " + Moment(since, j.Now)
	}
	return text
}

// hasLeader reports whether a server that has answered knows a leader.
func (p *Picture) hasLeader() bool { return slices.ContainsFunc(p.Machines, (*Machine).knowsLeader) }

func (m *Machine) knowsLeader() bool {
	return slices.ContainsFunc(m.Overview.GetServers(), (*usagepb.Server).GetLeader)
}

func (j *judge) promises() condition.Answer {
	if len(j.Machines) == 1 && j.Machines[0].Role == Spare {
		return askAMember
	}
	holding := slices.DeleteFunc(slices.Clone(j.Findings), j.concernsOnlySpares)
	silent := j.names(func(m *Machine) bool { return m.Overview == nil && j.counts(m) })
	answer := condition.Unanswered("").Despite(holding)
	if len(j.Overviews) > 0 {
		answer = health.JoinPromises(j.Overviews, holding, silent)
	} else if len(j.Machines) == 1 { // it may never have aimed at that
		answer[condition.Failover] = condition.Evidence{State: condition.NotKnown}
	}
	answer[condition.Serves] = j.serving(answer[condition.Serves], holding)
	return answer
}

// serving adds to the result of the servers' requests how many servers it speaks for.
func (j *judge) serving(e condition.Evidence, holding []condition.Condition) condition.Evidence {
	all := j.names(j.counts)
	serving := j.names(func(m *Machine) bool { return j.counts(m) && j.takesPart(m) })
	unheard := j.names(func(m *Machine) bool { return j.counts(m) && m.Overview == nil && m.Self == nil && m.Stopped == nil })
	switch {
	case e.State == condition.Kept && len(serving) < len(all):
		e.Text = fmt.Sprintf("with %d of %d servers", len(serving), len(all))
	case e.State == condition.Kept && len(j.Machines) == 1 && j.Machines[0].Local: // its own firewall lets these connections pass
		e.Text = "as tested from its own machine"
	case e.State == condition.Broken && len(unheard) > 0: // they may be serving behind a firewall
		e.Text = "It is not known whether " + remedy.List(unheard) + " can serve"
	case len(holding) > 0 && !slices.ContainsFunc(j.Machines, func(m *Machine) bool { return m.Stopped == nil }):
		e = condition.Weigh(condition.KeptUnless(holding...))
	}
	if e.State == condition.Broken && len(j.Overviews) == 0 && len(j.Machines) == 1 { // it may have peers that the command cannot ask
		e.Text = "That holds for " + j.Machines[0].Name + ", and the command knows no other server"
	}
	return e
}

// takesPart reports whether a machine works with the servers that serve, even if the command cannot ask it.
func (j *judge) takesPart(m *Machine) bool {
	if m.Overview != nil {
		return health.Serves(m.Overview) || m.knowsLeader() && !j.reports(m, condition.NoLeader) && m.Role != Learner // a follower whose disk is full still forwards
	}
	return m.Leads || m.State() == Runs && m.anyObservation(func(s Observation) bool {
		observer := j.Named(s.by)
		return s.Connected && observer != nil && observer.Overview != nil && health.Serves(observer.Overview)
	})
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
	return m.ID != 0 || j.Shared || (len(m.Seen) == 0 || len(j.Overviews) == 0) && m.Role != Spare
}

func (j *judge) concernsOnlySpares(c condition.Condition) bool {
	return len(c.Servers) > 0 && !slices.ContainsFunc(c.Servers, func(name string) bool {
		m := j.Named(name)
		return m == nil || j.counts(m)
	})
}

// addDoubts names each machine that has given no overview, unless a finding is about it.
func (j *judge) addDoubts() {
	for _, m := range j.Machines {
		switch {
		case m.Overview != nil, m.Role == Spare, j.isTroubled(m), j.absence(m) != "":
		case m.Self != nil && m.Self.Waits != "":
			why := m.Self.Waits
			if !health.Well(j.Findings) { // the rest is the server's plan, which it has made without the picture
				why, _, _ = strings.Cut(why, ". ")
			}
			j.Doubts = append(j.Doubts, m.Name+" does not serve yet: "+why)
		case m.Error != "":
			j.Doubts = append(j.Doubts, m.Name+" did not respond to this command: "+m.Error)
		default:
			j.Doubts = append(j.Doubts, m.Name+" did not respond to this command")
		}
	}
	// The servers answer at different times, so two leaders prove no split brain.
	leaders := j.names(func(m *Machine) bool {
		return !j.Shared && slices.ContainsFunc(m.Overview.GetServers(), func(s *usagepb.Server) bool { return s.Leader && s.MemberId == m.ID })
	})
	if len(leaders) > 1 {
		j.Doubts = append(j.Doubts, remedy.List(leaders)+" have each named themselves as the leader")
	}
}

// Moment returns a time for a reader whose clock shows now. It leaves out today's date.
func Moment(t, now time.Time) string {
	if t = t.In(now.Location()); t.Format(time.DateOnly) == now.Format(time.DateOnly) {
		return t.Format("15:04")
	}
	return t.Format("2006-01-02 15:04")
}
