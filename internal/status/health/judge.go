package health

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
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
	half         = 0.5
	quarter      = 0.25

	// A quantile of few syncs is chance. A quantile is rounded up to the end of its bucket, so it must exceed the limit.
	slowMedian, medianSyncs = 50 * time.Millisecond, 10
	slowP99, p99Syncs       = 500 * time.Millisecond, 100
	// One such stall takes half of the time in which a controller must renew its lease.
	slowOnce = 5 * time.Second
)

var reclaim = []string{"keelson", "reclaim"}

type judge struct {
	*usagepb.OverviewResponse
	found []condition.Condition
}

// Judge returns the conditions that follow from the numbers of an overview.
func Judge(o *usagepb.OverviewResponse) []condition.Condition {
	j := &judge{OverviewResponse: o}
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

func (j *judge) add(name condition.Name, text, remedy string, command ...string) {
	j.found = append(j.found, condition.Condition{Name: name, Text: text, Remedy: remedy, Command: command})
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

// NoLeader is the condition of a member without a leader.
var NoLeader = condition.Condition{
	Name: condition.NoLeader, Text: "the server has no leader, so writes fail",
	Remedy: "Start the members that are down, or fix the network between them. If quorum is lost for good, see docs/emergencies/no-leader.md",
}

func (j *judge) leader() {
	switch {
	case slices.ContainsFunc(j.Servers, (*usagepb.Server).GetLeader):
	case j.SharedDatabase:
		j.add(condition.NoLeader, "the server has no connection to its database, so writes fail", "Start the database, or fix the network to it")
	default:
		j.found = append(j.found, NoLeader)
	}
}

func (j *judge) alarmed(kind string) bool {
	return slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == kind })
}

const makeRoom = "If live keys fill the store, delete some or raise --quota-backend-bytes. Then reclaim the space of old versions"

func (j *judge) alarms() {
	if slices.ContainsFunc(j.Alarms, j.isFence) {
		j.add(condition.Fenced, "a standby has fenced this store, so writes fail, and reads may return stale data",
			"If keelson cutover has succeeded, point all clients at the new store, and stop this one. Otherwise start the standby, which then removes the fence. "+
				"If the standby is gone for good, see docs/advanced/move.md")
	}
	if slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == "CORRUPT" && !j.isFence(a) }) {
		j.add(condition.Corrupt, "the alarm CORRUPT is raised"+j.corruptMembers(), "Replace the member whose data differs from the others, as "+
			"docs/emergencies/damaged.md says. Keep its data directory: if it was the other members that lost their disks, it has the only copy")
	}
	if j.alarmed("NOSPACE") {
		// The size of this server does not tell whether there is room: another member, or a large write, may have raised the alarm.
		j.add(condition.NoSpace, "the alarm NOSPACE stops all writes", makeRoom+". The alarm stays until this command disarms it", reclaim...)
	}
}

func (j *judge) isFence(a *usagepb.RaisedAlarm) bool {
	return a.Type == "CORRUPT" && mvcc.IsFence(a.MemberId) && !slices.ContainsFunc(j.Servers, func(s *usagepb.Server) bool { return s.MemberId == a.MemberId })
}

func (j *judge) corruptMembers() string {
	var names []string
	for _, s := range j.Servers {
		if slices.ContainsFunc(j.Alarms, func(a *usagepb.RaisedAlarm) bool { return a.Type == "CORRUPT" && a.MemberId == s.MemberId }) {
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

func (j *judge) fullness() {
	switch {
	case j.alarmed("NOSPACE"):
	case j.ofQuota(j.SizeBytes) >= NearlyFull:
		j.add(condition.NearlyFull, fmt.Sprintf("the store uses %d%% of its quota", j.SizeBytes*100/j.QuotaBytes), makeRoom, reclaim...)
	case FullSoon(j.OverviewResponse):
		fullIn := time.Duration(j.Growth.GetFullInMs()) * time.Millisecond
		j.add(condition.FullSoon, "at this rate the store will be full in "+units.Roughly(fullIn),
			"Find the client that writes the most and slow it down, or raise --quota-backend-bytes", "keelson", "top", "--once")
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
		j.add(condition.NoCompaction, fmt.Sprintf("the store has not been compacted for %s, and old versions take %s", units.Roughly(j.uncompacted()), size(j.OldBytes)),
			"Compact the store now, and set --auto-compaction-retention", reclaim...)
	default:
		j.add(condition.OldBytes, fmt.Sprintf("old versions take %s, more than the live keys", size(j.OldBytes)), "Compact the store now, and more often from now on", reclaim...)
	}
	if kept := j.Retained.GetBytes(); j.ofQuota(kept) >= half {
		j.add(condition.Retained, "history that is kept after compaction takes "+size(kept), "Lower --history-retention, or check that the continuous backup keeps up")
	}
	// Postgres estimates the size in use from the number of rows, which can be less than the keys take.
	if free := j.SizeBytes - max(j.SizeInUseBytes, j.LiveBytes); free >= j.much() && free > j.SizeInUseBytes {
		j.add(condition.FreeSpace, fmt.Sprintf("%s of the database's %s are free space", size(free), size(j.SizeBytes)), "Defragment the database to free that space", reclaim...)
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
		j.add(condition.SlowDisk, "a commit takes "+slow, "Check the database's disk, and the network to it")
		return
	}
	remedy := "Give the server a faster disk, or one that nothing else uses"
	if j.SyncMode.GetMayRelax() {
		remedy += ". " + RelaxRemedy
	}
	j.add(condition.SlowDisk, "an fsync takes "+slow, remedy)
}

// RelaxRemedy is the advice for a slow disk under a single server.
const RelaxRemedy = "With --sync=relaxed, Kubernetes tolerates a slow disk: see docs/set-up/sd-card.md"

func (j *judge) backups() {
	if j.ContinuousBackup == nil && j.ScheduledBackup == nil {
		j.add(condition.NoBackup, "the server makes no backups", "Start it with --backup-continuous 5s and --backup-to, "+
			"or add these settings to keelson.yaml if you used keelson init. See docs/every-day/backups.md")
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
			late = append(late, fmt.Sprintf("no %s backup is known after %s", b.kind, units.Roughly(age)))
		default:
			late = append(late, fmt.Sprintf("the %s backup is %s old", b.kind, units.Roughly(age)))
		}
	}
	const remedy = "Check the destination in --backup-to: its mount, parent directory or bucket, free space, permissions and credentials. The server retries automatically"
	if len(failing) > 0 {
		j.add(condition.BackupFailing, strings.Join(failing, ", and "), remedy)
	}
	if len(late) > 0 {
		j.add(condition.BackupLate, strings.Join(late, ", and "), remedy)
	}
}
