package picture

import (
	"fmt"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The code below judges a change before it is made.

// Joining returns a finding for each port of a newcomer that a member has not reached. The newcomer has listened on both, and has
// these addresses. The result is nil for a port that is open, and for a member that has not tried.
func Joining(member *View, addresses []string) (peer, client *health.Entry) {
	if member == nil || len(member.Others) != 1 {
		return nil, nil
	}
	p := Compose(Evidence{Own: member})
	newcomer := p.Machines[0]
	newcomer.Self = &Self{Addresses: addresses}
	find := func(port Port) *health.Entry {
		j := &judge{Picture: p, causes: map[string]condition.Name{}}
		if j.judgePort(newcomer, func(Observation) Port { return port }); len(j.Findings) == 0 {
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
