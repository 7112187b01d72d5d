package picture

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// The code below judges the changes that choose between histories: a restore, a rejoin and a recovery. These rules hold:
//
//   - A restore is refused while another server may run with data: it says so, or it listens and does not say. The restored member
//     would begin a second cluster.
//   - A member gives up its data only for the one cluster that has a leader, and a quorum without that member.
//   - A member recovers only if it has no leader and the newest data of those that answer. A known loss must be accepted.
//   - A machine at whose address nothing listens never blocks a restore or a recovery. It causes a warning, unless it is known to be stopped.
//
// The evidence needs no machine's key.

// History is what a server with peers says about its data, and what became of a connection to its peer port.
type History struct {
	selfmanage.Answer
	Port Port
}

// histories returns the answers that match, in the order of the peers.
func (p *Picture) histories(match func(History) bool) (all selfmanage.Survey) {
	for _, h := range p.Histories {
		if match(h) {
			all = append(all, h.Answer)
		}
	}
	return all
}

func (p *Picture) othersThan(name string) selfmanage.Survey {
	return p.histories(func(h History) bool { return h.Name != name })
}

// Refusal is the error for a change that must not be made now.
type Refusal struct {
	Why  string
	Plan remedy.Plan
	here string
}

func (r Refusal) Error() string {
	return strings.Join(append([]string{r.Why + "."}, r.Plan.Screen(r.here, nil)...), "\n")
}

func refuse(here selfmanage.Site, why string, plan remedy.Plan) error {
	site := remedy.Site{Name: here.Name}
	if here.Packaged {
		site.Service, site.Alike = "keelson", true
	}
	return Refusal{why, plan.At(site), here.Name}
}

// Restoring judges a restore on one machine. It refuses while another server may run with data, because the restored member would begin a
// second cluster. The warning has whole sentences, or is "".
func (p *Picture) Restoring(here selfmanage.Site) (warning string, refusal error) {
	running := p.histories(func(h History) bool {
		switch {
		case h.Name == here.Name:
			return false
		case h.State == nil: // a certificate may have expired
			return h.Port.Reach == Open
		}
		return h.State.Phase != peerspb.State_EMPTY || h.State.Joining
	})
	if len(running) == 0 {
		return p.warnOfUnseen(), nil
	}
	var states []string
	for _, a := range running {
		if a.State == nil {
			states = append(states, fmt.Sprintf("%s listens, but does not say whether it has data (%v)", a.Name, a.Err))
		} else {
			states = append(states, a.String())
		}
	}
	all := remedy.If("the whole cluster is to be restored", remedy.Stop().On(running.Names()...), remedy.Run("run this command again"),
		here.RejoinCommand(p.othersThan(here.Name).Names()...)).Losing("the writes after the restored moment")
	return "", refuse(here, "other members still run: "+strings.Join(states, "; "),
		all.OrIf("only this member has lost its data", here.RejoinCommand(here.Name)))
}

// warnOfUnseen warns of the machines that do not respond at all. They must not block a restore, since they may be lost for good. But only
// the network may be cut, and they may still take writes.
func (p *Picture) warnOfUnseen() string {
	unseen := p.histories(func(h History) bool { return h.State == nil && h.Port.Reach != Refused && h.Port.Reach != Open })
	if len(unseen) == 0 {
		return ""
	}
	return fmt.Sprintf("Nothing responds at the address of %s. If only the network is cut, a server may still run there and take writes, "+
		"and there would then be two clusters. Make sure that it is stopped or lost.", remedy.List(unseen.Names()))
}

// Rejoin describes a member that is to take its data from the others.
type Rejoin struct {
	selfmanage.Site
	// Witness is set in a pair, where the witness stands in for a quorum.
	Witness bool
}

// Rejoining returns the state of a member of the cluster to join. That cluster must have a leader and a quorum of its own, or else this
// member would give up data that may be the last copy. Rejoining also reports whether the server belongs to that cluster already.
func (p *Picture) Rejoining(r Rejoin) (led *peerspb.State, joined bool, refusal error) {
	others := p.othersThan(r.Name)
	status := remedy.Run("see why", "keelson", "status", "--local")
	switch led, err := others.Led(); {
	case err != nil:
		return nil, false, err
	case led != nil && (r.Witness || hasQuorum(others, led)):
		own := p.histories(func(h History) bool { return h.Name == r.Name && h.State.GetCluster() == led.Cluster })
		return led, own.HasMember(), nil
	case led != nil:
		return nil, false, refuse(r.Site, "the others have no quorum without this server, so it may have the newest writes: "+others.String(), remedy.Do(status))
	case others.HasMember():
		return nil, false, refuse(r.Site, "no other member has a leader yet, so there is no cluster to join: "+others.String(), remedy.Do(status))
	}
	return nil, false, refuse(r.Site, "no other member runs with data, so this server may have the last copy: "+others.String(),
		remedy.If("another member was restored", remedy.StartOther("that member"), remedy.Run("run this command again")).
			OrIf("none was restored", r.RestoreCommand()).Losing("the writes that the backup lacks"))
}

// hasQuorum reports whether most voters of a cluster have answered. Members still name a leader for a while after the quorum is lost.
func hasQuorum(answers selfmanage.Survey, of *peerspb.State) bool {
	lead := 0
	for _, m := range of.Members {
		switch {
		case m.Learner:
		case slices.ContainsFunc(answers, func(a selfmanage.Answer) bool {
			return a.State.GetCluster() == of.Cluster && a.State.GetMember() == m.Id
		}):
			lead++
		default:
			lead--
		}
	}
	return lead > 0
}

// Recovery describes a member that is ordered to become the only one. The member itself gathers the picture, right before it obeys.
type Recovery struct {
	Own *peerspb.State
	// Outage is what that member concludes from the histories.
	Outage     selfmanage.Outage
	AcceptLoss bool
}

// ErrHasLeader is the refusal for a recovery of a cluster that works.
var ErrHasLeader = errors.New("the cluster has a leader, and needs no recovery")

// Recovering returns what is at stake in a recovery, without the last full stop. It refuses a member that has a leader, which would split
// the cluster, and one with older data than another, whose writes would be lost.
func (p *Picture) Recovering(r Recovery) (stake string, refusal error) {
	stake = r.Outage.Advice()
	switch {
	case r.Own.Leader != 0:
		return "", ErrHasLeader
	case r.Outage.Newest != r.Own.Member:
		return "", errors.New("this member must not recover: " + stake)
	case r.Outage.Lossy && !r.AcceptLoss:
		return "", errors.New("this member recovers only with --accept-loss: " + stake)
	}
	return strings.TrimSuffix(strings.TrimSpace(stake+". "+p.warnOfUnseen()), "."), nil
}

// The code below judges a change before it is made.

// Joining returns a finding for each port of a newcomer that a member has not reached. The newcomer has listened on both, and has
// these addresses. The result is nil for a port that is open, and for a member that has not tried.
func Joining(member *View, addresses []string) (peer, client *condition.Condition) {
	if member == nil || len(member.Others) != 1 {
		return nil, nil
	}
	p := Compose(Evidence{Own: member})
	newcomer := p.Machines[0]
	newcomer.Self = &Self{Addresses: addresses}
	find := func(port Port) *condition.Condition {
		j := &judge{Picture: p}
		if !j.reportPort(newcomer, func(Observation) Port { return port }) {
			return nil
		}
		return &j.Findings[0]
	}
	return find(member.Others[0].Peer), find(member.Others[0].Client)
}

// Evicting returns what the operator should know before a machine is evicted, in whole sentences, or "". It refuses nothing,
// because the machine may be stolen.
func (p *Picture) Evicting(name string) string {
	stays := func(m *Machine) bool { return m.Name != name && !m.Leaving() }
	staying := p.names(stays)
	missing := p.names(func(m *Machine) bool { return stays(m) && m.State() < Runs })
	if len(missing) == 0 {
		return ""
	}
	who, is, it := remedy.List(missing), "is", "it"
	if len(missing) > 1 {
		is, it = "are", "they"
	}
	text := fmt.Sprintf("%s %s down, or cannot be reached.", who, is)
	leaving, running := p.Named(name), len(staying)-len(missing)
	switch {
	case leaving == nil || leaving.ID == 0: // a spare leaves at once
		return text
	case p.Shared && running == 0:
		return text + " Without " + name + ", no server would be left to serve."
	case p.Shared, running > len(staying)/2:
		return text
	}
	return text + fmt.Sprintf(" Without %s the cluster would have no quorum, and writes would stop. So the eviction waits until %s %s back, "+
		"and %[1]s keeps its vote and its key until then. An eviction that waits cannot be cancelled.", name, it, is)
}
