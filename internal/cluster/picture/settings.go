package picture

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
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

// alignQuotas keeps a plan from lowering a quota. A server proposes a quota for all, and knows only its own.
func (j *judge) alignQuotas() {
	raises := func(s remedy.Step) bool { return s.Action == remedy.ActionSet && s.Target == "quota-backend-bytes" }
	var largest int64
	var unlimited bool
	for _, o := range j.Overviews {
		largest, unlimited = max(largest, o.QuotaBytes), unlimited || o.QuotaBytes == 0
	}
	for i := range j.Findings {
		e := &j.Findings[i]
		steps := e.Plan.Steps()
		at := slices.IndexFunc(steps, raises)
		if at < 0 {
			continue
		}
		proposed, _ := strconv.ParseInt(steps[at].Value, 10, 64)
		smaller := j.names(func(m *Machine) bool {
			quota := m.Overview.GetQuotaBytes() // 0 if there is none, or if it is unknown
			return quota > 0 && quota < max(proposed, largest)
		})
		if proposed > largest && !unlimited || len(smaller) == 0 {
			continue
		}
		e.SetPlan(e.Plan.Map(func(s remedy.Step) remedy.Step {
			if raises(s) && proposed <= largest {
				s.Value = strconv.FormatInt(largest, 10)
				s.Note = "Another server has that quota already"
			}
			if slices.Contains(s.Machines, remedy.AllServers) {
				s.Machines = smaller
			}
			return s
		}))
	}
}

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

// judgeDatabase finds a recorded server that works with another database than the others. Different addresses alone prove nothing,
// because one may be a pooler's. But servers on one database also see each other there.
func (j *judge) judgeDatabase(m *Machine) {
	database := func(m *Machine) string {
		if m.Self == nil || j.reported(m, condition.NoLeader) != "" { // without a connection it is missing from any database
			return ""
		}
		return m.Self.Database
	}
	misses := func(observer, other *Machine) bool { // Connected is unset in a command's view too, which has its machine's name
		return other.anyObservation(func(s Observation) bool { return s.by == observer.Name && !s.AwaySince.IsZero() })
	}
	var others []*Machine
	for _, other := range j.Machines {
		if database(m) != "" && database(other) != "" && database(other) != database(m) && (misses(other, m) || misses(m, other)) {
			others = append(others, other)
		}
	}
	alike := j.names(func(other *Machine) bool { return database(other) == database(m) })
	if len(others) == 0 || len(alike) > len(others) { // the finding is about the smaller side
		return
	}
	var names []string
	for _, other := range others {
		names = append(names, other.Name)
	}
	text := fmt.Sprintf("split brain: %s uses the database %s, unlike %s on %s", m.Name, database(m), remedy.List(names), database(others[0]))
	steps := []remedy.Step{
		remedy.Stop(),
		remedy.Set("datastore", "URL").Noting("URL is the value on " + names[0] + ", and datastore-name must be the same too"),
		remedy.Start(),
	}
	plan := remedy.If("the data of "+remedy.List(names)+" is the right one", steps...).
		Losing("the writes that " + m.Name + " has taken since, although its present database keeps them")
	for i, e := range j.Findings { // both sides write to one backup. The plans for that would stop a server, and so hide the cause
		if e.Name == condition.BackupRival || e.Name == condition.BuriedWrites {
			j.Findings[i].SetPlan(remedy.Do(remedy.Follow(condition.RivalCluster)))
		}
	}
	j.add(m, condition.RivalCluster, text, plan)
	j.causes[m.Name] = condition.RivalCluster
	for _, name := range names { // seen from this machine, it is the others that are missing
		if j.causes[name] == "" {
			j.causes[name] = condition.RivalCluster
		}
	}
}

// judgeSpareBackup finds a spare that does not see the backup which the members have.
func (j *judge) judgeSpareBackup(m *Machine) {
	if m.Role != Spare || m.Self.NoBackup == nil || len(j.Overviews) == 0 || health.JoinPromises(j.Overviews, nil, nil)[condition.Restore].State != condition.Kept {
		return
	}
	place := m.Self.NoBackup.Place
	text := "the leader's backup is not in " + place + " on the spare " + m.Name
	plan := remedy.Do(remedy.Correct("the settings of the backup").On(m.Name).Noting("They must be those of the leader"), remedy.Restart().On(m.Name))
	switch {
	case place == "":
		text = "the spare " + m.Name + " would make no backup if it took over"
	case filepath.IsAbs(place):
		plan = remedy.If("the leader has that directory on a share", remedy.MountShare(place).On(m.Name)).
			OrIf("the leader has another destination", plan.Steps()...).
			OrIf("it is on the leader's own disk", remedy.Set("backup-to", "DESTINATION").On(remedy.AllServers).Noting("DESTINATION is a bucket, or a directory that all machines share"),
				remedy.Restart().On(remedy.AllServers))
	}
	j.add(m, condition.BackupNotShared, text, plan)
}

// judgeSpareRoom finds a spare whose disk would be low once it has the store.
func (j *judge) judgeSpareRoom(m *Machine) {
	if m.Role != Spare || m.Self.Room == nil || j.reported(m, condition.DiskLow) != "" {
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
