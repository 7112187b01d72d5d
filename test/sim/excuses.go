package sim

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/condition"
)

// An excuse lets the product off a check. This file has all of them. Each quotes the sentence of the manual that allows it, and a test
// looks the sentence up. A run counts their uses among its rare paths.
type excuse struct{ name, page, sentence string }

var excuses []excuse

func allow(name, page, sentence string) excuse {
	excuses = append(excuses, excuse{name, page, sentence})
	return excuses[len(excuses)-1]
}

// These let a server exit.
var (
	exitAfterIOError = allow("an exit after an I/O error", "emergencies/damaged.md",
		"The server exits if the disk fails during its start, or if it can no longer trust or read its Raft log.")
	exitAtFullStart = allow("a start on a full disk fails", "emergencies/does-not-start.md",
		"A start that must write needs room.")
	exitWithoutUndo = allow("an exit on a disk that is too full to undo a write", "set-up/install.md",
		"On a full btrfs or ZFS, the server may exit instead of waiting for room.")
	exitOnBadData = allow("an exit on damaged or old files, without --peers", "emergencies/does-not-start.md",
		"*the log is damaged*, *the Raft log is older than the database* | [Repair the store](damaged.md)")
	exitWhenRemoved = allow("the exit of a removed member, without --peers", "every-day/members.md",
		"The member stops, and cannot start on its data again.")
	exitWithoutPeers = allow("a new member finds no peer, without --peers", "emergencies/does-not-start.md",
		"*no peer URL of the cluster has answered*, *member count is unequal* | Check the network")
)

// These concern service.
var (
	deafWithoutPreVote = allow("a deaf member deposes each leader", "reference/flags.md",
		"Start an election only if it can be won.")
	fullStore = allow("a full store takes no writes", "reference/conditions.md",
		"The alarm NOSPACE stops all writes")
	lateForDisk = allow("a pair notices a bad disk only at a write", "set-up/two-machines.md",
		"A disk that hangs or is full shows only at the next write.")
	damagedReads = allow("reads of damaged values fail", "reference/conditions.md",
		"A stored value is damaged, so the reads that need it fail")
)

// These concern backups and old copies.
var (
	gapForRoom = allow("a gap in the backup, for room", "every-day/backups.md",
		"Near the quota, or on [a nearly full disk](space.md#when-the-disk-fills), it gives the log up, and leaves a *gap* that cannot be restored.")
	earlyRemoval = allow("a wrong clock removes a backup early", "every-day/backups.md",
		"A smaller jump across a restart or a change of the leader looks like a pause, and removal is early by that much.")
	scheduleByClock = allow("a wrong clock delays the snapshots", "every-day/backups.md",
		"The schedule follows the server's clock.")
	unclaimedPact = allow("a pair gets no old copy whose pact is unclaimed", "set-up/two-machines.md",
		"An old copy of a disk or of the witness is put back | **Writes can be lost.**")
	lateSnapshotReport = allow("a new leader reports a buried snapshot late", "every-day/backups.md",
		"Only the leader reports the conditions of snapshots. A new one looks at them within ten seconds.")
	keptData = allow("a damaged member waits for the operator", "every-day/members.md",
		"If they may be the only or the newest copy, it reports `damaged_member` instead.")
	snapshotBeginsAnew = allow("a restored snapshot needs another destination", "emergencies/data-lost.md",
		"A snapshot begins a new store, so first give that a new `--backup-to`.")
)

// lingering conditions judge the last minutes or the clients' habits. So they may hold on a sound store.
var lingering = map[condition.Name]excuse{
	condition.SlowDisk:     allow("slow_disk lingers", "reference/conditions.md", "In the last five minutes half of the syncs took 50 ms"),
	condition.FullSoon:     allow("full_soon lingers", "reference/conditions.md", "At its present rate the store is full within an hour"),
	condition.NearlyFull:   allow("nearly_full lingers", "reference/conditions.md", "The store takes 90 % of its quota"),
	condition.OldBytes:     allow("old_bytes lingers", "reference/conditions.md", "Old versions take a quarter of the quota"),
	condition.NoCompaction: allow("no_compaction lingers", "reference/conditions.md", "Nothing has compacted the store for 15 minutes"),
}

// excused returns its second argument, and counts the use.
func (w *world) excused(e excuse, applies bool) bool {
	if applies {
		w.reach("excuse: " + e.name)
	}
	return applies
}

// mayExit reports whether the manual lets a server end in this way.
func (w *world) mayExit(l *life, err error) bool {
	says := func(text string) bool { return strings.Contains(fmt.Sprint(err), text) }
	notUndone := errors.Is(err, drivers.ErrUncertain) || says("the Raft log must be opened again")
	manual := !w.plan.peers
	return w.excused(exitAfterIOError, l.diskFailed.Load()) ||
		w.excused(exitAtFullStart, l.cramped.Load() && !l.ready.Load()) ||
		w.excused(exitWithoutUndo, l.cramped.Load() && notUndone) ||
		w.excused(exitOnBadData, manual && l.node.damaged.Load()) ||
		w.excused(exitWhenRemoved, manual && l.node.leaving.Load()) ||
		w.excused(exitWithoutPeers, manual && says("no peer URL of the cluster has answered"))
}

// mayBeFull reports whether an outage may meet a store that waits for the operator.
func (w *world) mayBeFull() bool { return w.excused(fullStore, w.plan.smallQuota) }

func (w *world) mayHaveGaps() bool { return w.excused(gapForRoom, w.gaveUpLog.Load()) }

// noteGivenUpLog is called when a server no longer keeps its log for the backup.
func (w *world) noteGivenUpLog(l *life) {
	if w.plan.smallQuota || l.cramped.Load() {
		w.gaveUpLog.Store(true)
	}
}

func (w *world) mayMeetDamage() bool {
	return w.excused(damagedReads, slices.ContainsFunc([]string{flippedBits, oldImage, destroyedBlocks, oneOfTwoDisks}, w.plan.has))
}
