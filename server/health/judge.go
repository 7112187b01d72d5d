package health

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The thresholds of the conditions. condition.Kinds repeats them for the manual.
const (
	// NearlyFull is the part of a quota from which it counts as nearly full.
	NearlyFull = 0.9
	// Soon is the time until it is full from which the growth of a half full store is a threat.
	Soon = 6 * time.Hour

	verySoon     = time.Hour        // until any store is full
	minMeasured  = time.Minute      // growth over a shorter time may be a single burst
	muchWaste    = 100e6            // bytes, unless a quarter of the quota is less
	noCompaction = 15 * time.Minute // kube-apiserver compacts every five minutes
	backupSlack  = 10 * time.Minute
	mostlyLive   = 0.8 // of the quota: a compaction then cannot free enough
	half         = 0.5
	quarter      = 0.25

	// A quantile of few syncs is chance. A quantile is rounded up to the end of its bucket, so it must exceed the limit.
	slowMedian, medianSyncs = 50 * time.Millisecond, 10
	slowP99, p99Syncs       = 500 * time.Millisecond, 100
	// One such stall takes half of the time in which a controller must renew its lease.
	slowOnce = 5 * time.Second
)

type judge struct {
	*usagepb.OverviewResponse
	setup Setup
	found []condition.Condition
}

// Judge returns the conditions that follow from the numbers of an overview.
func Judge(o *usagepb.OverviewResponse) []condition.Condition { return Setup{}.Judge(o) }

// Judge is like the function Judge. Its plans name the server's own paths and members.
func (s Setup) Judge(o *usagepb.OverviewResponse) []condition.Condition {
	j := &judge{OverviewResponse: o, setup: s}
	j.leader()
	j.alarms()
	if !o.GetResponder().GetRestricted() {
		j.fullness()
		j.waste()
		j.syncs()
		j.backups()
	}
	return j.found
}

func (j *judge) report(name condition.Name, text string, plan remedy.Plan) {
	j.found = append(j.found, condition.Condition{Name: name, Text: text, Plan: plan})
}

// change returns the steps that give all servers some settings.
func (j *judge) change(settings ...remedy.Step) []remedy.Step {
	steps := append(settings, remedy.Restart())
	if len(j.Servers) > 1 {
		for i := range steps {
			steps[i] = steps[i].On(remedy.AllServers)
		}
	}
	return steps
}

// age returns the time since a moment on the server's clock.
func (j *judge) age(unixMs int64) time.Duration {
	return time.Duration(j.GetResponder().GetNowUnixMs()-unixMs) * time.Millisecond
}

// ofQuota returns 0 if there is no quota.
func (j *judge) ofQuota(bytes int64) float64 {
	if j.QuotaBytes <= 0 {
		return 0
	}
	return float64(bytes) / float64(j.QuotaBytes)
}

func size(bytes int64) string { return humanize.Bytes(uint64(max(bytes, 0))) }

func (j *judge) hasLeader() bool { return slices.ContainsFunc(j.Servers, (*usagepb.Server).GetLeader) }

func (j *judge) leader() {
	if j.hasLeader() {
		return
	}
	text := "the server has no leader, so it takes no writes"
	if j.SharedDatabase {
		text = "the server cannot use its database, so writes fail"
	}
	var seen string
	var plan remedy.Plan
	if j.setup.WhyNoLeader != nil {
		seen, plan = j.setup.WhyNoLeader()
	}
	if seen != "" {
		text += ": " + seen
	}
	j.report(condition.NoLeader, text, plan)
}

func (j *judge) alarmed(kind string) bool {
	return slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == kind })
}

// QuotaSetting is the setting that limits the whole store.
const QuotaSetting = "quota-backend-bytes"

// raiseQuota changes only this server, because another may have a larger quota. The value depends little on the size, so that servers
// with equal quotas have equal plans, which a view then merges.
func (j *judge) raiseQuota() []remedy.Step {
	const tiny, usual = 1024, 2 << 30
	quota := 2 * j.QuotaBytes
	if j.QuotaBytes < tiny { // not even an empty store fits
		quota = usual
	}
	for float64(j.SizeBytes) >= mostlyLive*float64(quota) {
		quota *= 2
	}
	return []remedy.Step{remedy.Set(QuotaSetting, fmt.Sprint(quota)), remedy.Restart()}
}

// makeRoom is the plan for a store at its quota.
func (j *judge) makeRoom() remedy.Plan {
	if j.QuotaBytes <= 0 { // another server has raised the alarm
		return Reclaim("")
	}
	if j.ofQuota(j.LiveBytes) >= mostlyLive {
		return Reclaim("", j.raiseQuota()...)
	}
	return Reclaim("").Or(Reclaim("that frees too little", j.raiseQuota()...))
}

// largest continues the text of a condition with what takes the space. keelson reclaim removes that evidence, but the log keeps the text.
func (j *judge) largest() string {
	p := j.setup.Largest
	if p == nil {
		return ""
	}
	all, kind := "the current keys take "+size(j.LiveBytes), "prefix"
	if p.Old {
		all = "old versions take " + size(j.OldBytes)
	}
	if p.IsKey {
		kind = "key"
	}
	return fmt.Sprintf("; %s, of which the %s %.200q has %s", all, kind, p.Name, size(p.Bytes))
}

func (j *judge) alarms() {
	if slices.ContainsFunc(j.Alarms, j.isFence) {
		j.report(condition.Fenced, "a standby has fenced this store, so writes fail, and reads may return stale data", j.leaveFence())
	}
	if slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == "CORRUPT" && !j.isFence(a) }) {
		j.report(condition.Corrupt, "the alarm CORRUPT is raised"+j.corruptMembers(), j.replaceCorrupt())
	}
	if j.alarmed("NOSPACE") {
		text := "the alarm NOSPACE stops all writes"
		if j.ofQuota(j.SizeBytes) >= NearlyFull {
			text += ", and the quota is " + size(j.QuotaBytes)
		}
		j.report(condition.NoSpace, text+j.largest(), j.makeRoom())
	}
}

// leaveFence has several ways, because only the standby knows whether it has taken over.
func (j *judge) leaveFence() remedy.Plan {
	stop := remedy.Stop()
	if len(j.Servers) > 1 {
		stop = stop.On(remedy.AllServers)
	}
	return remedy.If("keelson cutover has succeeded", remedy.Redirect("all clients", "the new store"), stop).
		OrIf("the standby is down", remedy.StartOther("the standby").Noting("it removes the fence, unless it has taken over")).
		OrIf("the standby is lost for good", remedy.StopOther("the standby, so that it can never start again"), j.disarm()).
		Losing("any writes that the standby has taken after a cutover")
}

// disarm uses etcdctl, because no command of Keelson ends the alarm CORRUPT.
func (j *judge) disarm() remedy.Step {
	var urls []string
	for _, s := range j.Servers {
		urls = append(urls, s.ClientUrls...)
	}
	step := remedy.Run("disarm the alarm", "etcdctl", "alarm", "disarm")
	if len(urls) > 0 {
		step.Words = append(step.Words, "--endpoints="+strings.Join(urls, ","))
	}
	if slices.ContainsFunc(urls, func(url string) bool { return strings.HasPrefix(url, "https:") }) {
		step.Note = "the command needs a client's --cacert, --cert and --key"
	}
	return step
}

func (j *judge) isCorrupt(member uint64) bool {
	return slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == "CORRUPT" && a.MemberId == member })
}

// replaceCorrupt leaves the choice to the operator. The member that differs from the others may have the only good copy.
func (j *judge) replaceCorrupt() (plan remedy.Plan) {
	members := j.setup.Members
	corrupt := slices.DeleteFunc(slices.Clone(members), func(m *pb.Member) bool { return !j.isCorrupt(m.ID) })
	ofAll := j.isCorrupt(0) || j.SharedDatabase // 0 stands for all members
	switch {
	case len(members) == 0: // a client judges etcd
	case len(corrupt) == 0 && !ofAll: // the alarm is that of a removed member
		plan = remedy.Do(j.disarm())
	case ofAll || 2*len(corrupt) > len(members):
		if r := j.setup.Restorer; r != nil {
			plan = remedy.If("you have a backup from before the damage", r.Earlier()...).Losing("the writes after the moment that you restore")
		}
		plan = plan.OrIf("the alarm was raised by hand, and the data is intact", j.disarm())
	case j.setup.Rejoins:
		plan = remedy.If("the other members have the right data", j.setup.Rebuild(corrupt[0])...)
	}
	return plan
}

func (j *judge) isFence(a *usagepb.RaisedAlarm) bool {
	return a.Type == "CORRUPT" && mvcc.IsFence(a.MemberId) && !slices.ContainsFunc(j.Servers, func(s *usagepb.Server) bool { return s.MemberId == a.MemberId })
}

func (j *judge) corruptMembers() string {
	var names []string
	for _, s := range j.Servers {
		if j.isCorrupt(s.MemberId) {
			names = append(names, s.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return " for " + strings.Join(names, ", ")
}

// FullSoon reports whether the store's growth is a threat.
func FullSoon(o *usagepb.OverviewResponse) bool {
	// The growth is measured over a minute, so a rollout would fill an empty store in hours.
	limit := verySoon
	if float64(o.SizeInUseBytes) >= half*float64(o.QuotaBytes) {
		limit = Soon
	}
	fullIn := o.Growth.GetFullInMs()
	return fullIn > 0 && fullIn < limit.Milliseconds() && o.Growth.GetMeasuredMs() >= minMeasured.Milliseconds()
}

// Full reports whether no_space or nearly_full holds. Their texts need Setup.Largest.
func Full(o *usagepb.OverviewResponse) bool {
	j := &judge{OverviewResponse: o}
	return j.alarmed("NOSPACE") || j.ofQuota(j.SizeBytes) >= NearlyFull
}

func (j *judge) fullness() {
	switch {
	case j.alarmed("NOSPACE"):
	case j.ofQuota(j.SizeBytes) >= NearlyFull:
		j.report(condition.NearlyFull, fmt.Sprintf("the store uses %d%% of its quota%s", j.SizeBytes*100/j.QuotaBytes, j.largest()), j.makeRoom())
	case FullSoon(j.OverviewResponse):
		fullIn := time.Duration(j.Growth.GetFullInMs()) * time.Millisecond
		j.report(condition.FullSoon, "at this rate the store will be full in "+human.Roughly(fullIn),
			remedy.Do(remedy.Call("find the client that writes the most", "keelson", "top", "--once")).OrIf("the growth is intended", j.raiseQuota()...))
	}
}

// much returns the number of wasted bytes that is worth a condition.
func (j *judge) much() int64 {
	if j.QuotaBytes > 0 {
		return int64(min(muchWaste, quarter*float64(j.QuotaBytes)))
	}
	return muchWaste
}

func (j *judge) uncompacted() time.Duration {
	return j.age(cmp.Or(j.CompactedUnixMs, j.GetResponder().GetStartedUnixMs()))
}

func (j *judge) lacksCompaction() bool { return j.uncompacted() > noCompaction && !j.AutoCompaction }

// OldBytesLimit returns the size of old versions below which they cause no condition. It takes a walk through the index to know that
// size, so a server first compares the limit with what it knows.
func OldBytesLimit(o *usagepb.OverviewResponse) int64 {
	switch j := (&judge{OverviewResponse: o}); {
	case o.CompactRevision >= o.Revision: // the compaction is still freeing them
	case j.lacksCompaction():
		return max(j.much(), o.LiveBytes)
	case o.QuotaBytes > 0: // less is usual between two compactions
		return max(int64(quarter*float64(o.QuotaBytes)), o.LiveBytes)
	}
	return math.MaxInt64
}

func (j *judge) waste() {
	switch {
	case j.OldBytes < OldBytesLimit(j.OverviewResponse):
	case j.lacksCompaction():
		j.report(condition.NoCompaction, "the store has not been compacted for "+human.Roughly(j.uncompacted())+j.largest(),
			remedy.Do(slices.Insert(j.change(remedy.Set("auto-compaction-retention", "5m")), 0, reclaim)...).Losing(oldVersions))
	default:
		j.report(condition.OldBytes, "the store has more old versions than current data"+j.largest(), Reclaim(""))
	}
	if kept := j.Retained.GetBytes(); j.ofQuota(kept) >= half {
		j.report(condition.Retained, "history that is kept after compaction takes "+size(kept), nil)
	}
	// Postgres estimates the size in use from the number of rows, which can be less than the keys take.
	if free := j.SizeBytes - max(j.SizeInUseBytes, j.LiveBytes); free >= j.much() && free > j.SizeInUseBytes {
		j.report(condition.FreeSpace, fmt.Sprintf("%s of the database's %s are free space", size(free), size(j.SizeBytes)),
			remedy.Do(remedy.Call("compact and defragment the database", reclaim.Words...)).Losing(oldVersions))
	}
}

func (j *judge) syncs() {
	var slow string
	median, p99 := time.Duration(j.Sync.GetMedianUs())*time.Microsecond, time.Duration(j.Sync.GetP99Us())*time.Microsecond
	switch count := j.Sync.GetCount(); {
	case count >= medianSyncs && median > slowMedian:
		slow = "about " + median.String()
	case count >= p99Syncs && p99 > slowP99:
		slow = "up to " + p99.String()
	case j.Sync.GetMaxUs() > slowOnce.Microseconds() && !j.SharedDatabase:
		slow = "more than " + slowOnce.String() + " at times"
	default:
		return
	}
	if j.SharedDatabase {
		j.report(condition.SlowDisk, "a commit in the database takes "+slow, nil)
		return
	}
	var plan remedy.Plan
	if j.SyncMode.GetMayRelax() {
		plan = remedy.If("the client is Kubernetes", remedy.Set("sync", "relaxed"), remedy.Restart()).
			Losing("the latest events and heartbeats whenever the machine crashes")
	}
	j.report(condition.SlowDisk, "an fsync takes "+slow, plan)
}

func (j *judge) backups() {
	if j.ContinuousBackup == nil && j.ScheduledBackup == nil {
		j.report(condition.NoBackup, "the server makes no backups",
			remedy.Do(j.change(remedy.Set("backup-to", "DESTINATION"), remedy.Set("backup-continuous", "5s"))...))
	}
	var failing, late []string
	for _, b := range []struct {
		kind string
		*usagepb.BackupState
	}{{"continuous", j.ContinuousBackup}, {"scheduled", j.ScheduledBackup}} {
		if !b.GetInCharge() {
			continue
		}
		if b.Failing {
			failing = append(failing, "the last attempt at the "+b.kind+" backup has failed: "+cmp.Or(b.Failure, "the server's log has the cause"))
		}
		switch age := j.age(cmp.Or(b.LastUnixMs, j.GetResponder().GetStartedUnixMs())); {
		case age <= 2*time.Duration(b.IntervalMs)*time.Millisecond+backupSlack:
		case b.LastUnixMs == 0:
			late = append(late, fmt.Sprintf("no %s backup is known after %s", b.kind, human.Roughly(age)))
		default:
			late = append(late, fmt.Sprintf("the %s backup is %s old", b.kind, human.Roughly(age)))
		}
	}
	var plan remedy.Plan
	readable := j.hasLeader() || !j.SharedDatabase // otherwise the backup fails although its destination works
	if len(failing)+len(late) > 0 && readable && j.setup.RepairBackup != nil {
		plan = j.setup.RepairBackup()
	}
	if len(failing) > 0 {
		j.report(condition.BackupFailing, strings.Join(failing, ", and "), plan)
	}
	if len(late) > 0 {
		j.report(condition.BackupLate, strings.Join(late, ", and "), plan)
	}
}
