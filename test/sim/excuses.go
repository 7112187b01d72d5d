package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/server/condition"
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
		"The server exits if the disk fails during startup, or during a Raft operation that cannot be retried.")
	exitAtFullStart = allow("a start on a full disk fails", "emergencies/does-not-start.md",
		"The server cannot start on a full disk if it has to write during startup.")
	exitWithoutUndo = allow("an exit on a disk that is too full to undo a write", "set-up/install.md",
		"When a btrfs or ZFS file system is full, the server may exit instead of waiting for free space.")
	exitUnnoted = allow("a superseded member cannot note that", "emergencies/damaged.md",
		"A member also exits if it is `superseded` and cannot record that condition on its disk.")
	uncleanStop = allow("a stop reports the error of its disk", "emergencies/damaged.md",
		"The server cannot write to the disk while it stops | The server exits with code 1, and its next start recovers as it would after a crash")
	exitWhenRemoved = allow("the exit of a removed member, without --peers", "advanced/by-hand.md",
		"The removed member exits, and cannot start with its old data again.")
	exitWithoutPeers = allow("a new member reaches no peer that knows it, without --peers", "emergencies/does-not-start.md",
		"It must be able to reach at least one member that already knows about the `member add`.")
)

// exitsOnBadData let a server without --peers exit on damaged, old or missing files, with a message for which the manual has a remedy.
var exitsOnBadData = func() (all []excuse) {
	for _, message := range []string{
		"the log is damaged", "the Raft log is older than the database", "was --wal-dir given before?",
		"the database does not belong to this Raft log", "has already been bootstrapped", "the log has a different history",
		"If Keelson wrote this file, it is damaged", "the header is damaged", "found data inconsistency with peers",
	} {
		all = append(all, allow(fmt.Sprintf("an exit with %q", message), "emergencies/does-not-start.md", message))
	}
	return all
}()

// These concern service.
var (
	deafWithoutPreVote = allow("a deaf member deposes each leader", "../server/config/flags.go", // the flag's help
		"Without pre-vote, a member that can send but not receive messages forces")
	fullStore = allow("a full store takes no writes", "every-day/status.md",
		"the NOSPACE alarm blocks writes")
	hungStop = allow("a stop waits for a disk that hangs", "emergencies/damaged.md",
		"The disk hangs while the server stops | The server does not finish stopping until the disk responds")
	newLeader = allow("a change of the leader fails requests", "set-up/cluster.md",
		"A request that is in flight when the leader changes may fail, as with etcd.")
	lateForDisk = allow("a pair notices a bad disk only at a write", "set-up/two-machines.md",
		"If a member's disk hangs or is full, the pair notices that only at the next write.")
	relaxedServes = allow("a relaxed store serves without its disk", "set-up/sd-card.md",
		"Reads, watches and relaxed writes keep working")
	damagedReads = allow("reads of damaged values fail", "every-day/status.md",
		"A stored value is corrupt, so reads that need this value fail")
)

// These concern backups and old copies.
var (
	unknownDestination = allow("a member that does not serve offers a loss, and has not read the backup", "every-day/status.md",
		"A member that does not serve may not have tested the backup, so check the backup before you take a way with a loss from the JSON.")
	gapForRoom = allow("a gap in the backup, for room", "every-day/backups.md",
		"If the store nears its quota or the disk is nearly full, the server discards these changes, which leaves a *gap* in the backup.")
	twoFirstBases = allow("two leaders each upload a first base", "every-day/backups.md",
		"If the leader changes while the first base is being uploaded, the old and the new leader may each begin a timeline.")
	earlyRemoval = allow("a wrong clock removes a backup early", "every-day/backups.md",
		"A shorter jump across a restart or a change of leader looks like downtime, so backups are deleted early by the length of the jump.")
	scheduleByClock = allow("a wrong clock delays snapshots", "every-day/backups.md",
		"The schedule follows the server's clock.")
	unclaimedPact = allow("a pair gets no old copy whose pact is unclaimed", "set-up/two-machines.md",
		"**Writes can be lost if an old copy of a member's disk, or of the witness, is put back.**")
	disasterStrikes = allow("a member forgets, or raises an alarm, in a disaster", "every-day/members.md",
		"**Never replace the data directory with a copy or a restored snapshot.**")
	unseenSetback = allow("an old disk may use revisions again, until a backup or a peer shows the loss", "emergencies/data-lost.md",
		"The server raises the revision of such data only if its backup or another member has newer writes.")
	keptData = allow("a damaged member waits for the operator", "every-day/members.md",
		"If the corrupt data may be the only copy or the newest copy, the member keeps the data and reports `damaged_member` instead.")
)

// lingering conditions judge the recent past or the clients' habits. So they may hold on a sound store.
var lingering = map[condition.Name]excuse{
	condition.SlowDisk:     allow("slow_disk lingers", "every-day/status.md", "In the last five minutes, the median fsync took over 50 ms"),
	condition.FullSoon:     allow("full_soon lingers", "every-day/status.md", "At its current growth rate, the store will reach its quota within an hour"),
	condition.NearlyFull:   allow("nearly_full lingers", "every-day/status.md", "The store uses at least 90% of its quota"),
	condition.OldBytes:     allow("old_bytes lingers", "every-day/status.md", "Old versions of keys use at least a quarter of the quota"),
	condition.DataReplaced: allow("data_replaced lingers", "emergencies/damaged.md", "The warning ends by itself after a day."),
	condition.NoCompaction: allow("no_compaction lingers", "every-day/status.md", "The store has not been compacted for 15 minutes"),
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
	return w.excused(exitAfterIOError, l.diskFailed.Load() && says(syscall.EIO.Error()) && (!l.ready.Load() || l.raftFailed.Load())) ||
		w.excused(exitAtFullStart, l.cramped.Load() && !l.ready.Load() && says("no space left")) ||
		w.excused(exitWithoutUndo, l.cramped.Load() && notUndone) ||
		w.excused(exitUnnoted, says("this member must not serve") && l.blamesDisk(err)) ||
		manual && l.node.damaged.Load() && slices.ContainsFunc(exitsOnBadData, func(e excuse) bool { return w.excused(e, says(e.sentence)) }) ||
		w.excused(exitWhenRemoved, manual && l.node.leaving.Load() && (err == nil || says("removed") || l.blamesDisk(err))) ||
		w.excused(exitWithoutPeers, manual && !l.ready.Load() && (says("no peer URL of the cluster has answered") || says("cannot be reached, and may have a newer list")))
}

// mayFailToStop reports whether a server may answer SIGTERM with this error.
func (w *world) mayFailToStop(l *life, err error) bool {
	return errors.Is(err, context.Canceled) && !l.ready.Load() || w.excused(uncleanStop, l.blamesDisk(err)) || w.mayExit(l, err)
}

// blamesDisk reports whether an error names a fault that the server's disk has had.
func (l *life) blamesDisk(err error) bool {
	says := func(text string) bool { return strings.Contains(fmt.Sprint(err), text) }
	return l.diskFailed.Load() && says(syscall.EIO.Error()) || l.cramped.Load() && says("no space left")
}

// isFull reports whether a write has failed only because the store waits for the operator.
func (w *world) isFull(err error) bool {
	return w.excused(fullStore, w.plan.smallQuota && strings.Contains(fmt.Sprint(err), "database space exceeded"))
}

func (w *world) mayHaveGaps() bool { return w.excused(gapForRoom, w.gaveUpLog.Load()) }

// noteGivenUpLog is called when a server no longer keeps its log for the backup.
func (w *world) noteGivenUpLog(l *life) {
	if w.plan.smallQuota || l.cramped.Load() {
		w.gaveUpLog.Store(true)
	}
}

// mayMeetDamage reports whether a request may fail for damage. Any member may have forwarded it.
func (w *world) mayMeetDamage() bool { return w.excused(damagedReads, w.anyDamaged()) }

// mayReportDamage reports whether a server may have a condition of damageAlarms. All members report the alarm CORRUPT.
func (w *world) mayReportDamage(n *node, name condition.Name) bool {
	return n.damaged.Load() || name == condition.Corrupt && w.anyDamaged()
}

func (w *world) anyDamaged() bool {
	return slices.ContainsFunc(w.nodes, func(n *node) bool { return n.damaged.Load() })
}

// beyondFaultModel reports whether a disaster is under way, or its remedies. Members may then forget, and alarms may be true.
// Each disaster demands what the manual promises instead.
func (w *world) beyondFaultModel() bool { return w.excused(disasterStrikes, w.inDisaster.Load()) }
