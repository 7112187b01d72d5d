package top

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/keelson-io/keelson/internal/quota/quotapb"
	"github.com/keelson-io/keelson/internal/usage/usagepb"
)

// The thresholds of findings. docs/top.md lists them.
const (
	soon          = 6 * time.Hour    // until a store is full that is half full already
	verySoon      = time.Hour        // until any store is full
	minMeasured   = time.Minute      // growth over a shorter time may be a single burst
	nearlyFull    = 0.9              // of the quota
	worthFreeing  = 0.2              // of the database
	stillActive   = 10 * time.Second // a loop that has paused for longer has ended
	minLoopWrites = 30               // of one key in the window
	minNewKeys    = 50               // of one prefix in the window
	minRecentKeys = 10               // new keys within stillActive
	kubeLoopRate  = 2                // writes a second; a leader renews its lease every two seconds
	loopRate      = 100              // the same outside of Kubernetes, where a key may be a counter
	loopBytes     = 1e6              // bytes a second that make any key a loop
	maxLoops      = 3
	muchWaste     = 100e6            // bytes, unless a quarter of the quota is less
	noCompaction  = 15 * time.Minute // kube-apiserver compacts every five minutes
	slowMedian    = 50 * time.Millisecond
	slowP99       = 500 * time.Millisecond
	backupSlack   = 10 * time.Minute
)

// evidence is what findings are drawn from.
type evidence struct {
	*Report
	answers []*answer
	quotas  []*quotapb.QuotaStatus
	floods  []*flood
	flags   []string // see Options.Flags
	found   []Finding
}

// findings returns what is wrong. What stops the store comes first, then the culprits, then what they or others have caused.
func (e *evidence) findings() []Finding {
	e.found = []Finding{}
	for _, check := range []func(){e.alarms, e.newKeys, e.loops, e.fullPrefixes, e.waste, e.fullness, e.disks, e.backups} {
		check()
	}
	return e.found
}

func (e *evidence) add(kind, command, format string, args ...any) {
	e.found = append(e.found, Finding{Kind: kind, Text: fmt.Sprintf(format, args...), Command: command})
}

func (e *evidence) command(words ...string) string { return ShellLine(slices.Concat(words, e.flags)) }

func (e *evidence) alarms() {
	if slices.Contains(e.Store.Alarms, "CORRUPT") {
		e.add("corrupt", e.command("etcdctl", "alarm", "list"), "The alarm CORRUPT is raised: replace the member whose data differ from the others'. "+
			"Keep its data directory: if the others had lost their disks, it has the only copy.")
	}
	if slices.Contains(e.Store.Alarms, "NOSPACE") {
		if s := e.Store; s.QuotaBytes > 0 && share(s.Bytes, s.QuotaBytes) < nearlyFull {
			e.add("no_space", e.command("etcdctl", "alarm", "disarm"), "The alarm NOSPACE stops all writes, but the store is below its quota: check that the disk has room, then disarm the alarm.")
		} else {
			steps, command := e.makeRoom()
			e.add("no_space", command, "The alarm NOSPACE stops all writes: %s, then run 'etcdctl alarm disarm'.", steps)
		}
	}
	if !slices.ContainsFunc(e.answers, (*answer).hasLeader) {
		e.add("no_leader", "", "No server knows a leader, so writes fail: start the servers that are down, or check the network and the database.")
	}
}

// makeRoom returns the steps that free space, and the command for the first one, if there is one. Deleting keys is the last resort.
func (e *evidence) makeRoom() (steps, command string) {
	s := e.Store
	enough := func(bytes int64) bool { return share(bytes, s.Bytes) >= worthFreeing }
	switch kept := e.answers[0].overview.GetRetained().GetBytes(); {
	case e.Restricted:
		return "ask root to make room", ""
	case e.Prefix != "": // the report has only the space of the prefix
		return "see what fills the whole store and make room", e.command("keelson", "top")
	case enough(e.Space.OldBytes) && s.CompactRevision >= s.Revision:
		return "wait until the compaction has freed the old versions and defragment", ""
	case enough(e.Space.OldBytes):
		return "compact and defragment", e.command("etcdctl", "compact", strconv.FormatInt(s.Revision, 10))
	case enough(e.freeBytes()), share(s.Bytes-e.freeBytes(), s.QuotaBytes) < 1-worthFreeing: // below that, the server keeps its history
		return "defragment", e.command("etcdctl", "defrag", "--cluster")
	case enough(kept):
		return fmt.Sprintf("wait until the server has given up compacted history (%s) and defragment", formatBytes(kept)), ""
	case len(e.Space.Children) > 0:
		largest := e.Space.Children[0]
		return fmt.Sprintf("delete keys (%s has %s), compact and defragment", prefixText(largest.Prefix), formatBytes(largest.Bytes)), ""
	}
	return "delete keys, compact and defragment", ""
}

// freeBytes returns the free space in the database. Postgres estimates it from the number of rows, which can exceed what the keys leave.
func (e *evidence) freeBytes() int64 { return e.Store.Bytes - max(e.Store.BytesInUse, e.Space.Bytes) }

// writer returns the subject of a sentence about writes.
func writer(managers []Name, note string) string {
	switch {
	case len(managers) == 0:
		return "A client"
	case note == managersUncertain:
		return "Probably " + managers[0].String()
	}
	return managers[0].String()
}

func (e *evidence) newKeys() {
	for _, f := range e.floods {
		command, remedy := "", "stop it, or cap the prefix near its present size"
		switch {
		case vital(f.where.Prefix):
			remedy = "stop it, because a quota there could stop Kubernetes"
		case f.cut || f.where.Bytes == 0:
		case f.ManagersNote == managersEncrypted: // a limit of bytes could refuse the update that begins a deletion
			command = e.quotaCommand(f.where.Prefix, suggestion{keys: float64(f.where.Keys)})
		default:
			command = e.quotaCommand(f.where.Prefix, suggestion{bytes: float64(f.where.Bytes)})
		}
		e.add("new_keys", command, "%s adds %s keys a second to %s: %s.",
			writer(f.Managers, f.ManagersNote), formatRate(f.NewKeys), prefixText(f.where.Prefix), remedy)
	}
}

func (e *evidence) loops() {
	a, loops := e.answers[0], 0
	for _, k := range a.activity.GetHotKeys() {
		// The loop may have begun within the window.
		r := rateOf(k.GetWrites(), k.GetBytes(), max(1, min(e.WindowSeconds, a.age(k.GetFirstUnixMs()))))
		managers, note := managersOf(k.GetManagers(), k.GetKey())
		foreign := len(k.GetKey().GetResource()) > 0 && !byKubernetes(managers)
		fast := r.Writes >= loopRate || r.Bytes >= loopBytes || foreign && r.Writes >= kubeLoopRate
		if !fast || k.GetWrites() < minLoopWrites || a.age(k.GetLastUnixMs()) > stillActive.Seconds() || loops == maxLoops {
			continue
		}
		loops++
		key, command := Name(k.GetKey().GetPrefix()), ""
		remedy := "or slow it down"
		switch {
		case vital(key):
			remedy = "because a quota there could stop Kubernetes"
		case note == managersEncrypted:
			remedy = "because a write rate could keep an encrypted object from being deleted"
		case !k.GetKey().GetCut(): // the limit allows one write a second, or a tenth of the writes if that is less
			command = e.quotaCommand(key, suggestion{exact: true, writeRate: r.Bytes / max(r.Writes, 10)})
		}
		e.add("hot_key", command, "%s rewrites %s %s times a second: fix its loop, %s.",
			writer(managers, note), key, formatRate(float64(k.GetWrites())/e.WindowSeconds), remedy)
	}
}

func (e *evidence) waste() {
	s, a := e.Store, e.answers[0]
	much := int64(muchWaste)
	if s.QuotaBytes > 0 {
		much = min(much, s.QuotaBytes/4)
	}
	uncompacted := a.age(a.who().GetStartedUnixMs())
	if s.CompactionAgeSeconds != nil {
		uncompacted = *s.CompactionAgeSeconds
	}
	old, compact := e.Space.OldBytes, e.command("etcdctl", "compact", strconv.FormatInt(s.Revision, 10))
	switch {
	case e.Restricted || old < much || old < e.Space.Bytes:
	case s.CompactRevision >= s.Revision: // the compaction is still freeing them, and another would fail
	case uncompacted > noCompaction.Seconds() && !a.overview.GetAutoCompaction():
		e.add("no_compaction", compact, "Nothing has compacted the store for %s, and old versions take %s: compact it now, and set --auto-compaction-retention.",
			formatSeconds(uncompacted), formatBytes(old))
	case share(old, s.QuotaBytes) >= 0.25: // less is usual between two compactions
		e.add("old_bytes", compact, "Old versions take %s, more than the live keys: compact the store now, and more often.", formatBytes(old))
	}
	if kept := a.overview.GetRetained().GetBytes(); share(kept, s.QuotaBytes) >= 0.5 {
		e.add("retained", "", "Compacted history takes %s: lower --history-retention, or check that the continuous backup keeps up.", formatBytes(kept))
	}
	if free := e.freeBytes(); free >= much && free > s.BytesInUse {
		e.add("free_space", e.command("etcdctl", "defrag", "--cluster"), "%s of the database's %s are free space: defragment it.", formatBytes(free), formatBytes(s.Bytes))
	}
}

// fullSoon reports whether the growth is a threat. It is measured over a minute, so a rollout would fill an empty store in hours.
func (s Store) fullSoon() bool {
	limit := verySoon
	if share(s.BytesInUse, s.QuotaBytes) >= 0.5 {
		limit = soon
	}
	return s.FullInSeconds != nil && *s.FullInSeconds < limit.Seconds() && s.GrowthSeconds >= minMeasured.Seconds()
}

func (e *evidence) fullness() {
	switch s := e.Store; {
	case slices.Contains(s.Alarms, "NOSPACE"):
	case share(s.Bytes, s.QuotaBytes) >= nearlyFull:
		steps, command := e.makeRoom()
		e.add("nearly_full", command, "The store takes %.0f%% of its quota: %s, or raise --quota-backend-bytes.", 100*share(s.Bytes, s.QuotaBytes), steps)
	case s.fullSoon():
		culprit := ""
		if len(e.Writes) > 0 {
			culprit = " to " + prefixText(slices.MaxFunc(e.Writes, func(a, b Writes) int { return int(a.Bytes - b.Bytes) }).Prefix)
		}
		e.add("full_soon", "", "At this rate the store is full in %s: reduce the writes%s, or raise --quota-backend-bytes.", formatSeconds(*s.FullInSeconds), culprit)
	}
}

func (e *evidence) disks() {
	for _, a := range e.answers {
		s := a.overview.GetSync()
		var slow string
		switch { // a quantile of few syncs is chance
		case s.GetCount() >= 10 && s.GetMedianUs() >= slowMedian.Microseconds():
			slow = "about " + formatSeconds(float64(s.GetMedianUs())/1e6)
		case s.GetCount() >= 100 && s.GetP99Us() >= slowP99.Microseconds():
			slow = "up to " + formatSeconds(float64(s.GetP99Us())/1e6)
		default:
			continue
		}
		name := nameOf(a.who().GetName(), a.who().GetMemberId())
		if a.overview.GetSharedDatabase() {
			e.add("slow_disk", "", "A commit of server %s takes %s: check the database's disk, and the network to it.", name, slow)
		} else {
			e.add("slow_disk", "", "A sync on server %s takes %s: give it a faster disk, or one that nothing else uses.", name, slow)
		}
	}
}

func (e *evidence) backups() {
	e.backup("scheduled", (*usagepb.OverviewResponse).GetScheduledBackup)
	e.backup("continuous", (*usagepb.OverviewResponse).GetContinuousBackup)
}

func (e *evidence) backup(kind string, of func(*usagepb.OverviewResponse) *usagepb.BackupState) {
	var ages, uptimes []float64
	var interval float64
	var failing bool
	for _, a := range e.answers {
		if b := of(a.overview); b != nil {
			interval, failing = max(interval, seconds(b.GetIntervalMs())), failing || b.GetFailing() && b.GetInCharge()
			uptimes = append(uptimes, a.age(a.who().GetStartedUnixMs()))
			if b.GetLastUnixMs() > 0 {
				ages = append(ages, a.age(b.GetLastUnixMs()))
			}
		}
	}
	const remedy = "read the leader's log, and check the backup's place and its rights."
	switch overdue := 2*interval + backupSlack.Seconds(); {
	case len(uptimes) == 0:
	case len(ages) > 0 && slices.Min(ages) > overdue:
		e.add("old_backup", "", "The %s backup is %s old: %s", kind, formatSeconds(slices.Min(ages)), remedy)
	case failing:
		e.add("old_backup", "", "The last attempt of the %s backup failed: %s", kind, remedy)
	case len(ages) == 0 && slices.Max(uptimes) > overdue && len(e.answers) == len(e.Servers):
		e.add("old_backup", "", "No %s backup was made in %s: %s", kind, formatSeconds(slices.Max(uptimes)), remedy)
	}
}
