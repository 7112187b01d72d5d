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
	if len(voters) < 2 || slices.ContainsFunc(voters, func(m *Machine) bool { return m.Self == nil || m.Self.ElectionTimeout <= 0 }) {
		return
	}
	slices.SortStableFunc(voters, func(a, b *Machine) int { return cmp.Compare(a.Self.ElectionTimeout, b.Self.ElectionTimeout) })
	// At worst the quickest voter fails. The vote of the one that then completes the quorum is the last that counts.
	quickest, last := voters[0], voters[min(len(voters)/2+1, len(voters)-1)]
	short, long := quickest.Self.ElectionTimeout, last.Self.ElectionTimeout
	if short == long {
		return
	}
	text := fmt.Sprintf("election-timeout is %v on %s, but %v on %s. A failover can take as long as the longer one", long, last.Name, short, quickest.Name)
	if long < slowFailover {
		j.Notes = append(j.Notes, "The "+text+", so set the same on all machines.")
		return
	}
	j.add(last, condition.NoFailover, text,
		remedy.If("the shorter timeout is right", setElectionTimeout(voters, short)...).OrIf("the longer one is right", setElectionTimeout(voters, long)...))
}

// setElectionTimeout returns the steps after which all voters have the timeout.
func setElectionTimeout(voters []*Machine, timeout time.Duration) []remedy.Step {
	var names []string
	for _, m := range voters {
		if m.Self.ElectionTimeout != timeout {
			names = append(names, m.Name)
		}
	}
	return []remedy.Step{remedy.Set("election-timeout", fmt.Sprint(timeout.Milliseconds())).On(names...), remedy.Restart().On(names...)}
}
