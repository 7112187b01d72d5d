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
	j.judgeLimit(known, "max-request-bytes", func(s *Settings) uint { return s.MaxRequestBytes })
	j.judgeLimit(known, "max-txn-ops", func(s *Settings) uint { return s.MaxTxnOps })
	j.judgeRestoreIfEmpty(known)
}

// judgeLimit finds the servers that would refuse a request which another one takes.
func (j *judge) judgeLimit(known []*Machine, setting string, of func(*Settings) uint) {
	byLimit := func(a, b *Machine) int { return cmp.Compare(of(a.Self.Settings), of(b.Self.Settings)) }
	low, high := slices.MinFunc(known, byLimit), slices.MaxFunc(known, byLimit)
	if byLimit(low, high) == 0 {
		return
	}
	lower := j.names(func(m *Machine) bool { return slices.Contains(known, m) && byLimit(m, high) < 0 })
	limit := fmt.Sprint(of(high.Self.Settings))
	text := fmt.Sprintf("%s is %s on %s, but lower on %s. So requests that work now can fail after a failover", setting, limit, high.Name, remedy.List(lower))
	j.add(low, condition.NoFailover, text, remedy.Do(remedy.Set(setting, limit).On(lower...), remedy.Restart().On(lower...)))
}

// judgeRestoreIfEmpty is for peers, which found a cluster only if they agree on that setting (rule F2 of package selfmanage).
func (j *judge) judgeRestoreIfEmpty(known []*Machine) {
	restores := func(m *Machine) bool { return m.Self.Settings.Founds && m.Self.Settings.RestoreIfEmpty }
	lacks := func(m *Machine) bool { return slices.Contains(known, m) && m.Self.Settings.Founds && !restores(m) }
	with, without := slices.IndexFunc(known, restores), j.names(lacks)
	if with < 0 || len(without) == 0 {
		return
	}
	text := fmt.Sprintf("restore-if-empty is set on %s, but not on %s. So after a loss of all data the servers wait, and restore nothing", known[with].Name, remedy.List(without))
	set := remedy.Set("restore-if-empty", "true").On(without...).Noting("It needs the backup settings of " + known[with].Name)
	j.add(j.Named(without[0]), condition.RestartUnsafe, text, remedy.Do(set, remedy.Restart().On(without...)))
}
