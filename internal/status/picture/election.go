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
	timeout := func(m *Machine) time.Duration { return m.Self.Settings.ElectionTimeout }
	// A voter that has not told its timeout counts as quick.
	known := slices.DeleteFunc(slices.Clone(voters), func(m *Machine) bool { return m.Self == nil || m.Self.Settings == nil })
	slices.SortStableFunc(known, func(a, b *Machine) int { return cmp.Compare(timeout(a), timeout(b)) })
	// At worst the quickest voter fails. The vote of the one that then completes the quorum is the last that counts.
	needed := min(len(voters)/2+1, len(voters)-1) - (len(voters) - len(known))
	if needed <= 0 || timeout(known[needed]) == timeout(known[0]) {
		return
	}
	quickest, last := known[0], known[needed]
	var values []string
	for _, m := range known {
		if timeout(m) != timeout(quickest) {
			values = append(values, fmt.Sprint(timeout(m), " on ", m.Name))
		}
	}
	text := fmt.Sprintf("election-timeout is %v on %s, but %s. So a failover can take %v", timeout(quickest), quickest.Name, remedy.List(values), timeout(last))
	if timeout(last) < slowFailover {
		j.Notes = append(j.Notes, "The "+text+". Set the same on all machines.")
		return
	}
	// A server refuses to start unless five heartbeats fit into its timeout.
	both := []setting{
		{"election-timeout", func(s *Settings) int64 { return s.ElectionTimeout.Milliseconds() }},
		{"heartbeat-interval", func(s *Settings) int64 { return s.Heartbeat.Milliseconds() }},
	}
	j.add(last, condition.NoFailover, text, remedy.If("the shorter timeout is right", j.copySettings(quickest, known, both...)...).
		OrIf("the longer one is right, and clients can wait that long", j.copySettings(last, known, both...)...))
}
