package picture

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// The code below judges what lies between the machines: their ports, and their clocks.

// judgePorts finds a machine that runs, and that others cannot reach.
func (j *judge) judgePorts(m *Machine) {
	if m.State() < Runs || m.Leaving() {
		return
	}
	if own := j.reported(m, condition.URLUnusable, condition.CertificateUnusable); own != "" && j.causes[m.Name] == "" {
		j.causes[m.Name] = own
	}
	// A server binds its peer port late in its start.
	starting := m.Overview == nil && (m.Self == nil || m.Self.Waits != "" && !m.Self.Spare)
	j.judgePort(m, func(s Observation) Port {
		if s.Connected || starting && s.Peer.Reach == Refused && !s.Runs { // the observer itself reports a connection that is the last
			return Port{}
		}
		return s.Peer
	})
	// A firewall may admit only the clients to the client port. So one connection from another machine is enough.
	reached := m.Overview != nil && m.Error == "" && !m.Local || m.anyObservation(func(s Observation) bool { return s.Client.Reach == Open })
	j.judgePort(m, func(s Observation) Port {
		if listens := m.Self != nil && m.Self.Waits == ""; reached || !listens && (m.Self != nil || m.ID == 0 || s.Client.Reach == Refused) {
			return Port{}
		}
		return s.Client
	})
}

func (j *judge) judgePort(m *Machine, of func(Observation) Port) {
	var failed Port
	var from []string
	for _, s := range m.Seen {
		if port := of(s); port.fails() && s.by != m.Name && !slices.Contains(j.cutOff, s.by) {
			failed, from = port, append(from, s.by)
		}
	}
	if len(from) == 0 {
		return
	}
	from = slices.Compact(slices.Sorted(slices.Values(from)))
	text := fmt.Sprintf("%s cannot reach %s at %s: %s", remedy.List(from), m.Name, failed.Address, failures[failed.Reach])
	plan := remedy.Do(remedy.Open(failed.Address, remedy.List(from)).On(m.Name))
	if len(from) == 1 {
		plan[0].Steps[0].Note = "The firewall of " + from[0] + " may block them too"
	}
	host, number, _ := net.SplitHostPort(failed.Address)
	isPeerPort := m.anyObservation(func(s Observation) bool { return s.Peer.Address == failed.Address })
	if m.Self != nil && isPeerPort && len(m.Self.PeerPorts) > 0 && !slices.Contains(m.Self.PeerPorts, number) {
		text += ". " + m.Name + " listens for members on port " + remedy.List(m.Self.PeerPorts)
		listen := remedy.Correct("the setting listen-peer-urls").On(m.Name).Noting("It must have the port " + number)
		plan = remedy.Do(listen, remedy.Restart().On(m.Name)).OrIf("a router or a proxy forwards "+number+" to that port", plan[0].Steps...)
	}
	if failed.Reach == NoName {
		plan = remedy.Do(remedy.Resolve(host, "the address of "+m.Name))
	} else if failed.IP != "" && net.ParseIP(host) == nil && !slices.Contains(m.addresses(), failed.IP) {
		text += ". That name leads to " + failed.IP
		plan[0].If = failed.IP + " is the right address"
		plan = remedy.If("that is not the address of "+m.Name, remedy.Resolve(host, "the address of "+m.Name)).Or(plan)
	}
	if ip, own := net.ParseIP(host), m.addresses(); ip != nil && !ip.IsLoopback() && len(own) > 0 && !slices.Contains(own, ip.String()) {
		if j.reported(m, condition.URLUnusable) != "" && j.causes[m.Name] != "" { // the machine has noticed that itself
			return
		}
		text += ". " + m.Name + " now has the address " + strings.Join(own, " or ")
		plan = remedy.Do(remedy.Assign(host).On(m.Name)).OrIf(host+" still leads to "+m.Name, plan[0].Steps...)
	}
	delete(j.causes, m.Name) // what the machine says about its lost connections follows from this
	j.add(m, condition.URLUnusable, text, plan)
}

// noteSlowness is for a machine that keeps its old connections and accepts new ones, but has answered nobody on those. It is no
// finding, because the machine may only be busy.
func (j *judge) noteSlowness(m *Machine) {
	opens := m.anyObservation(func(s Observation) bool { return s.Recorded && s.forMachines().Reach == Open })
	if m.State() == Runs && m.Self == nil && m.Error != "" && opens && !m.anyObservation(func(s Observation) bool { return s.Runs }) {
		j.Notes = append(j.Notes, m.Name+" accepts new connections, but has not responded on them. If that machine is very busy, ask again later. "+
			"Otherwise the network drops large packets: lower the MTU on "+m.Name+", or fix the router or the tunnel in between.")
	}
}

// judgeCopy finds a second server with a machine's key, as after the cloning of a virtual machine.
func (j *judge) judgeCopy(m *Machine) {
	if j.reported(m, condition.NoLeader) != "" { // it then calls the others itself, perhaps through a router that replaces its address
		return
	}
	for _, s := range m.Seen {
		host, _, _ := net.SplitHostPort(s.Peer.Address)
		if s.Self == nil || !s.Connected || !slices.Contains(s.Self.Addresses, host) { // behind NAT a machine calls from a foreign address
			continue
		}
		if from := net.ParseIP(s.CallsFrom); from != nil && !from.IsLoopback() && !slices.Contains(s.Self.Addresses, s.CallsFrom) {
			text := fmt.Sprintf("a second server with the key of %s runs at %s, while %[1]s itself runs at %[3]s. It may be on a copy of that machine", m.Name, s.CallsFrom, host)
			j.add(m, condition.RivalCluster, text, remedy.Do(remedy.StopOther("the server at "+s.CallsFrom).Noting("It must not start again with those files")))
			return
		}
	}
}

// addresses returns the machine's own addresses, or else those from which it has called.
func (m *Machine) addresses() (all []string) {
	if m.Self != nil && len(m.Self.Addresses) > 0 {
		return m.Self.Addresses
	}
	for _, s := range m.Seen {
		if s.CallsFrom != "" && !slices.Contains(all, s.CallsFrom) {
			all = append(all, s.CallsFrom)
		}
	}
	return all
}

const (
	// clockSlack is the difference between two readings that a survey may cause by itself.
	clockSlack = 2 * time.Minute
	// notableSkew is the difference from which a clock is worth a note.
	notableSkew = 10 * time.Minute
)

// judgeClock finds a machine whose clock is so far behind that the certificate which it signs has expired for the others.
func (j *judge) judgeClock(m *Machine) {
	if m.Self == nil || m.Self.Now.IsZero() {
		return
	}
	var others []time.Time
	if !m.Local {
		others = append(others, j.Now)
	}
	for _, other := range j.Machines {
		if other != m && other.Self != nil && !other.Self.Now.IsZero() && (m.Local || !other.Local) {
			others = append(others, other.Self.Now)
		}
	}
	if len(others) == 0 {
		return
	}
	// The witnesses must agree. Of the clocks on one side of this one, the nearest counts.
	earliest, latest := slices.MinFunc(others, time.Time.Compare), slices.MaxFunc(others, time.Time.Compare)
	switch ends := m.Self.CertificateEnds; {
	case !ends.IsZero() && m.Self.Now.Before(ends) && earliest.After(ends):
		text := fmt.Sprintf("the clock of %s is %s behind, so the certificate that it has signed for itself has expired for its clients. That clock shows %s",
			m.Name, human.Roughly(earliest.Sub(m.Self.Now)), m.Self.Now.UTC().Format(time.DateOnly))
		j.add(m, condition.CertificateExpiring, text, remedy.Do(remedy.SetClock().On(m.Name).Noting("The server then renews the certificate by itself")))
	case earliest.Sub(m.Self.Now) > notableSkew:
		j.Notes = append(j.Notes, fmt.Sprintf("The clock of %s is %s behind the others.", m.Name, human.Roughly(earliest.Sub(m.Self.Now))))
	case m.Self.Now.Sub(latest) > notableSkew && len(others) > 1:
		j.Notes = append(j.Notes, fmt.Sprintf("The clock of %s is %s ahead of the others.", m.Name, human.Roughly(m.Self.Now.Sub(latest))))
	}
}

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
