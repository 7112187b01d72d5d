package picture

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// slowFailover is how long Kubernetes' controllers try to renew their leases by default. They exit if a failover takes longer.
const slowFailover = 10 * time.Second

// judgeElectionTimeouts finds the voters that would delay a failover. A voter refuses its vote until its own timeout has passed.
// A timeout that all voters have is the operator's choice, however long it is.
func (j *judge) judgeElectionTimeouts() {
	voters := slices.DeleteFunc(slices.Clone(j.Machines), func(m *Machine) bool { return m.Role != Leader && m.Role != Voter })
	if slices.ContainsFunc(voters, func(m *Machine) bool { return m.State() < Runs || j.causes[m.Name] != "" }) {
		return // that fault comes first, because the restart of another voter could end the quorum
	}
	// A voter of 0.5 does not report its timeout, and counts as quick.
	known := slices.DeleteFunc(slices.Clone(voters), func(m *Machine) bool { return m.Self == nil || m.Self.ElectionTimeout <= 0 })
	slices.SortStableFunc(known, func(a, b *Machine) int { return cmp.Compare(a.Self.ElectionTimeout, b.Self.ElectionTimeout) })
	// At worst the quickest voter fails. The vote of the one that then completes the quorum is the last that counts.
	needed := min(len(voters)/2+1, len(voters)-1) - (len(voters) - len(known))
	if needed <= 0 || known[needed].Self.ElectionTimeout == known[0].Self.ElectionTimeout {
		return
	}
	quickest, last := known[0], known[needed]
	var slow, values, otherHeartbeat []string
	for _, m := range known {
		if m.Self.ElectionTimeout == quickest.Self.ElectionTimeout {
			continue
		}
		slow, values = append(slow, m.Name), append(values, fmt.Sprint(m.Self.ElectionTimeout, " on ", m.Name))
		if m.Self.Heartbeat != quickest.Self.Heartbeat {
			otherHeartbeat = append(otherHeartbeat, m.Name)
		}
	}
	text := fmt.Sprintf("election-timeout is %v on %s, but %s. So a failover can take %v",
		quickest.Self.ElectionTimeout, quickest.Name, remedy.List(values), last.Self.ElectionTimeout)
	if last.Self.ElectionTimeout < slowFailover {
		j.Notes = append(j.Notes, "The "+text+". Set the same on all machines.")
		return
	}
	steps := []remedy.Step{remedy.Set("election-timeout", fmt.Sprint(quickest.Self.ElectionTimeout.Milliseconds())).On(slow...)}
	if otherHeartbeat != nil { // a server refuses to start unless five heartbeats fit into its timeout
		steps = append(steps, remedy.Set("heartbeat-interval", fmt.Sprint(quickest.Self.Heartbeat.Milliseconds())).On(otherHeartbeat...))
	}
	j.add(last, condition.NoFailover, text, remedy.Do(append(steps, remedy.Restart().On(slow...))...))
}
