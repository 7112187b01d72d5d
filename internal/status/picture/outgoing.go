package picture

import (
	"net"
	"slices"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The code below finds the causes that lie with the caller or with DNS. A server would blame the machine that it cannot reach.

// missed is a machine whose peer port an observer cannot reach.
type missed struct {
	*Machine
	port Port
	// client is the result at its client port.
	client Port
}

func (p Port) unresolved() bool { return p.Reach == NoName || p.Reach == NoDNS }

// missedBy returns the machines that an observer cannot reach. It returns nothing if the observer reaches any.
func (j *judge) missedBy(observer *Machine) (all []missed) {
	for _, m := range j.Machines {
		i := slices.IndexFunc(m.Seen, func(s Observation) bool {
			return s.by == observer.Name && (s.Peer.fails() && s.Peer.Reach != Foreign || s.Peer.Reach == NoDNS && !s.Connected)
		})
		switch {
		case m == observer:
		case i >= 0:
			all = append(all, missed{m, m.Seen[i].Peer, m.Seen[i].Client})
		case m.anyObservation(func(s Observation) bool { return s.by == observer.Name && (s.Connected || s.Peer.Reach == Open) }):
			return nil
		}
	}
	return all
}

// judgeOutgoing finds a machine that reaches nobody, although the others reach each other.
func (j *judge) judgeOutgoing(m *Machine) {
	all := j.missedBy(m)
	reached := slices.DeleteFunc(slices.Clone(all), func(x missed) bool {
		return !x.anyObservation(func(s Observation) bool {
			return s.by != m.Name && s.by != x.Name && (s.Peer.Reach == Open || s.Connected && s.Peer.Reach == "")
		})
	})
	if len(reached) < 2 {
		j.suspectOutgoing(m, all)
		return
	}
	names, addresses := describe(reached)
	text := m.Name + " cannot connect to " + remedy.List(names) + ", although the other machines can"
	steps := []remedy.Step{remedy.LetOut(addresses...).On(m.Name).Noting("The cause is its own firewall or its routes")}
	if reached[0].port.unresolved() {
		text, steps = m.Name+" gets no addresses from DNS for "+remedy.List(names)+", although the other machines do", resolve(reached)
		for i := range steps {
			steps[i].Machines = []string{m.Name}
		}
	}
	j.Findings = slices.DeleteFunc(j.Findings, func(e health.Entry) bool {
		return e.Name == condition.URLUnusable && slices.Equal(e.Servers, []string{m.Name}) && blamesNetwork(e.Plan, m.Name)
	})
	for i := range j.Findings {
		if e := &j.Findings[i]; missesOthers(*e) && slices.Equal(e.Servers, []string{m.Name}) {
			e.SetPlan(remedy.Do(remedy.Follow(condition.URLUnusable)))
		}
	}
	j.cutOff = append(j.cutOff, m.Name)
	j.add(m, condition.URLUnusable, text, remedy.Do(steps...))
}

// suspectOutgoing is for a machine that reaches nobody, if nobody else has been heard. Before a plan opens the ports of several
// machines, it gets a way for this one's firewall.
func (j *judge) suspectOutgoing(m *Machine, all []missed) {
	elsewhere := func(x missed) bool {
		return x.port.unresolved() || x.anyObservation(func(s Observation) bool { return s.by != m.Name })
	}
	if len(all) < 2 || slices.ContainsFunc(all, elsewhere) {
		return
	}
	names, addresses := describe(all)
	letOut := remedy.LetOut(addresses...).On(m.Name)
	if !slices.ContainsFunc(all, func(x missed) bool { return x.State() < Runs }) {
		plan := remedy.If("they can connect to each other", letOut.Noting("keelson status on "+names[0]+" shows that"))
		var open []remedy.Step
		for _, x := range all {
			open = append(open, remedy.Open(x.port.Address, "the other machines").On(x.Name))
			j.causes[x.Name] = condition.URLUnusable
		}
		j.cutOff = append(j.cutOff, m.Name)
		j.add(m, condition.URLUnusable, m.Name+" cannot connect to "+remedy.List(names)+", although they run", plan.OrIf("they cannot", open...))
		return
	}
	if !slices.ContainsFunc(all, func(x missed) bool { return x.port.Reach != Refused }) { // stopped servers are far more likely
		return
	}
	for i := range j.Findings {
		e := &j.Findings[i]
		at := slices.IndexFunc(e.Plan, opens)
		if m.Overview != nil && m.Role == Voter && j.reported(m, condition.NoLeader) == "" { // a leader still reaches it
			at = 0
		}
		if missesOthers(*e) && at >= 0 {
			way := remedy.If(remedy.List(names)+" are running, and can connect to each other", letOut)
			e.SetPlan(slices.Concat(e.Plan[:at], way, e.Plan[at:]))
		}
	}
}

// blameDNS corrects the plans for machines that nobody has tried to reach, because their names do not resolve.
func (j *judge) blameDNS() {
	var all []missed
	for _, m := range j.Machines {
		i := slices.IndexFunc(m.Seen, func(s Observation) bool { return s.forMachines().unresolved() })
		tried := m.anyObservation(func(s Observation) bool {
			return s.by != m.Name && s.forMachines().Reach != "" && !s.forMachines().unresolved()
		})
		if i >= 0 && !tried && m.State() <= Down && m.Stopped == nil {
			all = append(all, missed{Machine: m, port: m.Seen[i].forMachines()})
		}
	}
	if len(all) == 0 {
		return
	}
	names, _ := describe(all)
	for i := range j.Findings {
		e := &j.Findings[i]
		if !missesOthers(*e) || !slices.ContainsFunc(e.Plan.Steps(), func(s remedy.Step) bool { return s.Action == remedy.ActionStart }) {
			continue
		}
		e.Text += ". DNS gives no address for " + remedy.List(names)
		rest := slices.DeleteFunc(slices.Clone(e.Plan), func(w remedy.Way) bool {
			return !slices.ContainsFunc(w.Steps, func(s remedy.Step) bool {
				return s.Action != remedy.ActionOpen || slices.ContainsFunc(s.Machines, func(name string) bool { return !slices.Contains(names, name) })
			})
		})
		if !all[0].Recorded() && all[0].port.Reach == NoName { // a pod has a name only while it runs
			e.SetPlan(rest[:1].OrIf(be(names)+" running", resolve(all)...).Or(rest[1:]))
			continue
		}
		if rest[0].If == "" {
			rest[0].If = "that does not help"
		}
		e.SetPlan(remedy.Do(resolve(all)...).Or(rest))
	}
}

// missesOthers reports whether a finding may follow from a missing connection.
func missesOthers(e health.Entry) bool {
	return slices.Contains([]condition.Name{condition.NoLeader, condition.MemberAway, condition.AwaitsPartner, condition.OneDisk}, e.Name)
}

func opens(w remedy.Way) bool { return w.Steps[0].Action == remedy.ActionOpen }

// blamesNetwork reports whether a machine's plan is about its way to another machine.
func blamesNetwork(p remedy.Plan, own string) bool {
	return slices.ContainsFunc(p.Steps(), func(s remedy.Step) bool {
		return s.Action == remedy.ActionOpen && !slices.Contains(s.Machines, own) || s.Action == remedy.ActionResolve && s.Value != "this machine"
	})
}

func describe(all []missed) (names, addresses []string) {
	for _, x := range all {
		names, addresses = append(names, x.Name), append(addresses, x.port.Address)
		if x.client.fails() {
			addresses = append(addresses, x.client.Address)
		}
	}
	return names, addresses
}

func resolve(all []missed) (steps []remedy.Step) {
	for _, x := range all {
		host, _, _ := net.SplitHostPort(x.port.Address)
		steps = append(steps, remedy.Resolve(host, "the address of "+x.Name))
	}
	return steps
}

func be(names []string) string {
	if len(names) == 1 {
		return names[0] + " is"
	}
	return remedy.List(names) + " are"
}
