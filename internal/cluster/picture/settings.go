package picture

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file reports settings that differ between the servers. No server can see that by itself, and it shows only after a failure.

// slowFailover is how long Kubernetes' controllers try to renew their leases by default. They exit if a failover takes longer.
const slowFailover = 10 * time.Second

// reportSettings comes after all other findings. A change of a setting needs restarts, which must wait while anything else is wrong.
func (j *judge) reportSettings() {
	known := slices.DeleteFunc(slices.Clone(j.Machines), func(m *Machine) bool { return m.Self == nil || m.Self.Settings == nil })
	if len(known) < 2 || !health.Well(j.Findings) {
		return
	}
	j.reportLimit(known, "max-request-bytes", func(s *Settings) uint { return s.MaxRequestBytes })
	j.reportLimit(known, "max-txn-ops", func(s *Settings) uint { return s.MaxTxnOps })

	// Peers found a cluster only if they agree on this setting.
	peers := slices.DeleteFunc(slices.Clone(known), func(m *Machine) bool { return !m.Self.Settings.Founds })
	if text := difference(peers, "restore-if-empty", func(s *Settings) bool { return s.RestoreIfEmpty }); text != "" {
		j.add(peers[0], condition.RestartUnsafe, text+". So after a loss of all data the servers wait, and restore nothing", nil)
	}

	// A voter refuses its vote until its own timeout has passed. A timeout that all voters have is the operator's choice.
	voters := slices.DeleteFunc(known, func(m *Machine) bool { return m.Role != Leader && m.Role != Voter })
	slow := slices.IndexFunc(voters, func(m *Machine) bool { return m.Self.Settings.ElectionTimeout >= slowFailover })
	switch text := difference(voters, "election-timeout", func(s *Settings) time.Duration { return s.ElectionTimeout }); {
	case text != "" && slow >= 0:
		j.add(voters[slow], condition.NoFailover, text, nil)
	case text != "":
		j.Notes = append(j.Notes, "The "+text+". Set the same on all machines.")
	}
}

// difference returns a text such as "max-txn-ops is 128 on a and b, but 64 on c", or "" if all machines have the same value.
func difference[T comparable](machines []*Machine, setting string, value func(*Settings) T) string {
	var values []T
	names := map[T][]string{}
	for _, m := range machines {
		v := value(m.Self.Settings)
		if names[v] == nil {
			values = append(values, v)
		}
		names[v] = append(names[v], m.Name)
	}
	if len(values) < 2 {
		return ""
	}
	var parts []string
	for _, v := range values {
		parts = append(parts, fmt.Sprint(v)+" on "+remedy.List(names[v]))
	}
	return setting + " is " + strings.Join(parts, ", but ")
}

// reportLimit finds a server that would refuse a request which another one takes. The highest limit refuses no request that works now.
func (j *judge) reportLimit(known []*Machine, setting string, limit func(*Settings) uint) {
	text := difference(known, setting, limit)
	if text == "" {
		return
	}
	byLimit := func(a, b *Machine) int { return cmp.Compare(limit(a.Self.Settings), limit(b.Self.Settings)) }
	highest := slices.MaxFunc(known, byLimit)
	lower := j.names(func(m *Machine) bool { return slices.Contains(known, m) && byLimit(m, highest) < 0 })
	j.add(j.Named(lower[0]), condition.NoFailover, text+". So requests that work now can fail after a failover",
		remedy.Do(remedy.Set(setting, fmt.Sprint(limit(highest.Self.Settings))).On(lower...), remedy.Restart().On(lower...)))
}

// reportDatabase finds a recorded server that works with another database than the others. Different addresses alone prove nothing,
// because one may be a pooler's. But servers on one database also see each other there.
func (j *judge) reportDatabase(m *Machine) {
	database := func(m *Machine) string {
		if m.Self == nil || j.reports(m, condition.NoLeader) { // without a connection it is missing from any database
			return ""
		}
		return m.Self.Database
	}
	misses := func(observer, other *Machine) bool { // Connected is unset in a command's view too, which has its machine's name
		return other.anyObservation(func(s Observation) bool { return s.by == observer.Name && !s.AwaySince.IsZero() })
	}
	others := j.names(func(other *Machine) bool {
		return database(m) != "" && database(other) != "" && database(other) != database(m) && (misses(other, m) || misses(m, other))
	})
	alike := j.names(func(other *Machine) bool { return database(other) == database(m) })
	if len(others) > 0 && len(alike) <= len(others) { // the finding is about the smaller side
		text := fmt.Sprintf("split brain: %s uses the database %s, unlike %s on %s", m.Name, database(m), remedy.List(others), database(j.Named(others[0])))
		j.add(m, condition.RivalCluster, text, nil)
	}
}

// reportBackup finds a machine that would not continue a backup which another one makes.
func (j *judge) reportBackup(m *Machine) {
	if m.Role == Spare && m.Self.NoBackup != nil && health.JoinPromises(j.Overviews, nil, nil)[condition.Restore].State == condition.Kept {
		text := "the spare " + m.Name + " would make no backup if it took over"
		if place := m.Self.NoBackup.Place; place != "" {
			text = "the leader's backup is not in " + place + " on the spare " + m.Name
		}
		j.add(m, condition.BackupNotShared, text, nil)
	}
	o := m.Overview
	if o == nil || health.FromEtcdAPI(o) || o.GetResponder().GetRestricted() {
		return
	}
	lacks := func(setting string, of func(*usagepb.OverviewResponse) *usagepb.BackupState) {
		if with := j.names(func(other *Machine) bool { return of(other.Overview) != nil }); of(o) == nil && len(with) > 0 {
			text := fmt.Sprintf("%s is set on %s, but not on %s. So that backup stops whenever %[3]s is in charge", setting, remedy.List(with), m.Name)
			j.add(m, condition.BackupNotShared, text, nil)
		}
	}
	lacks("backup-continuous", (*usagepb.OverviewResponse).GetContinuousBackup)
	lacks("backup-schedule", (*usagepb.OverviewResponse).GetScheduledBackup)
}

// reportSpareRoom finds a spare whose disk would be low once it has the store.
func (j *judge) reportSpareRoom(m *Machine) {
	if m.Role != Spare || m.Self.Room == nil || j.reports(m, condition.DiskLow) {
		return
	}
	var size int64
	for _, o := range j.Overviews {
		size = max(size, o.SizeInUseBytes)
	}
	if room := m.Self.Room; (disk.Space{Free: room.Free - size, Total: room.Total}).Low() {
		text := fmt.Sprintf("the spare %s has %s free for %s, which is too little for a store of %s",
			m.Name, humanize.Bytes(uint64(room.Free)), room.Dir, humanize.Bytes(uint64(size)))
		j.add(m, condition.DiskLow, text, remedy.Do(remedy.FreeSpace(room.Dir).On(m.Name)))
	}
}
