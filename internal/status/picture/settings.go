package picture

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// judgeSettings finds settings that differ between the servers, where that shows only after a failure. Their plans restart servers,
// which could end the quorum while another one is in trouble. So every other fault comes first.
func (j *judge) judgeSettings() {
	if !health.Well(j.Findings) || slices.ContainsFunc(j.Machines, func(m *Machine) bool { return m.State() < Runs }) {
		return
	}
	j.judgeElectionTimeouts()
	known := slices.DeleteFunc(slices.Clone(j.Machines), func(m *Machine) bool { return m.Self == nil || m.Self.Settings == nil })
	if len(known) < 2 {
		return
	}
	j.judgeLimit(known, setting{"max-request-bytes", func(s *Settings) int64 { return int64(s.MaxRequestBytes) }})
	j.judgeLimit(known, setting{"max-txn-ops", func(s *Settings) int64 { return int64(s.MaxTxnOps) }})
	j.judgeRestoreIfEmpty(known)
}

// setting is a flag whose value is a number.
type setting struct {
	name string
	in   func(*Settings) int64
}

// copySettings returns the steps after which the machines have the values of a model.
func (j *judge) copySettings(model *Machine, machines []*Machine, all ...setting) (steps []remedy.Step) {
	differing := func(some ...setting) []string {
		return j.names(func(m *Machine) bool {
			return slices.Contains(machines, m) && slices.ContainsFunc(some, func(s setting) bool { return s.in(m.Self.Settings) != s.in(model.Self.Settings) })
		})
	}
	for _, s := range all {
		if names := differing(s); len(names) > 0 {
			steps = append(steps, remedy.Set(s.name, fmt.Sprint(s.in(model.Self.Settings))).On(names...))
		}
	}
	return append(steps, remedy.Restart().On(differing(all...)...))
}

// judgeLimit finds a server that would refuse a request which another one takes.
func (j *judge) judgeLimit(known []*Machine, limit setting) {
	of := func(m *Machine) int64 { return limit.in(m.Self.Settings) }
	byLimit := func(a, b *Machine) int { return cmp.Compare(of(a), of(b)) }
	low, high := slices.MinFunc(known, byLimit), slices.MaxFunc(known, byLimit)
	if of(low) == of(high) {
		return
	}
	text := fmt.Sprintf("%s is %d on %s, but %d on %s. So requests that work now can fail after a failover", limit.name, of(high), high.Name, of(low), low.Name)
	j.add(low, condition.NoFailover, text, remedy.If("the higher limit is right", j.copySettings(high, known, limit)...).
		OrIf("no client needs more than the lower one", j.copySettings(low, known, limit)...))
}

// judgeRestoreIfEmpty is for peers, which found a cluster only if they agree on that setting.
func (j *judge) judgeRestoreIfEmpty(known []*Machine) {
	peers := func(holds func(*Settings) bool) []string {
		return j.names(func(m *Machine) bool {
			return slices.Contains(known, m) && m.Self.Settings.Founds && holds(m.Self.Settings)
		})
	}
	with, without := peers(func(s *Settings) bool { return s.RestoreIfEmpty }), peers(func(s *Settings) bool { return !s.RestoreIfEmpty })
	if len(with) == 0 || len(without) == 0 {
		return
	}
	var steps []remedy.Step
	if keyless := peers(func(s *Settings) bool { return !s.RestoreIfEmpty && s.LacksBackupKey }); len(keyless) > 0 {
		steps = append(steps, remedy.Set("backup-identity-file", "FILE").On(keyless...).Noting("FILE is a copy of the one on "+with[0]+", which the server's user may read"))
	}
	steps = append(steps, remedy.Set("restore-if-empty", "true").On(without...), remedy.Restart().On(without...))
	text := fmt.Sprintf("restore-if-empty is set on %s, but not on %s. So after a loss of all data the servers wait, and restore nothing", remedy.List(with), remedy.List(without))
	unset := remedy.Unset("restore-if-empty").On(with...).Noting("Remove backup-store too, if it is set")
	j.add(j.Named(without[0]), condition.RestartUnsafe, text, remedy.If("the servers are to restore the backup by themselves", steps...).
		OrIf("they are to start with an empty store instead", unset, remedy.Restart().On(with...)))
}
