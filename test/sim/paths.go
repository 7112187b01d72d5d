package sim

import (
	"slices"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/load"
	"github.com/keelson-io/keelson/test/sim/moments"
	"github.com/keelson-io/keelson/test/sim/simbucket"
)

const (
	pathCrashInAppend     = "disk: a crash in a write of the Raft log"
	pathCrashInOtherWrite = "disk: a crash in another write"
	pathMajorityServes    = "check: a majority serves without one member"
	pathRemedy            = "check: a pasted remedy works"

	beginsAgain = "the server begins again"
	joins       = "joining a cluster"
	givesUpLog  = "changes that the continuous backup lacks are no longer kept"
	founds      = "this server bootstraps one"
	findsDamage = "this server rejoins automatically"

	leaderChanged = "the leader has changed"
	unwritable    = "a disk cannot be written to"
)

// loggedPaths are parts of log messages that show a rare path. Faults like to strike right after them.
var loggedPaths = []string{
	beginsAgain,
	findsDamage,
	leaderChanged,
	"loaded the log",
	"compacted Raft logs",
	"fetching a copy of the database",
	"copying the database was interrupted",
	"installed a copy of the database",
	"the end of the Raft log is uncertain",
	"no leader has confirmed the end",
	unwritable,
	"deleting an unfinished segment",
	"a write to the Raft log failed and was undone",
	"the database could not be written",
	"Raft loop is blocked",
	"this member hands over the leadership",
	"becomes the only member of its cluster",
	"replaced a damaged row with an intact copy",
	"healed damaged values from the backup",
	founds,
	"founding a cluster",
	joins,
	givesUpLog,
	goesAlone,
	"the partner has caught up",
	"the pair is healthy",
	"adding a learner",
	"promoting a learner",
	"removing a member that does not respond",
	"removing a member that is not wanted",
	"the data of the removed member is set aside",
	"no writes that the other history lacks",
	"compared the members' databases",
	"scrubbed the log",
	"fallen behind the scrub mark",
	"expired leases could not be revoked",
	"restoring the backup",
	"the continuous backup has a new base",
	"the continuous backup has a gap",
	"a new timeline begins",
	"the continuous backup works again",
	"made a backup",
	"cannot follow the database",
	"takes another member ID",
	"a server that shared the log is gone",
	"a machine has joined",
	"a machine was evicted",
	"a request to join was refused",
	"the wanted size has changed",
	"the trusted CAs have changed",
	"the server has renewed its certificate",
	"the directory of the certificates cannot be kept up to date",
}

// ailments are the conditions that faults and tasks bring about.
var ailments = []condition.Name{
	condition.DiskFull, condition.StorageFailing, condition.NoSpace, condition.NoLeader, condition.MemberAway, condition.BackupFailing,
	condition.OneDisk, condition.NoFailover, condition.WitnessFailing, condition.AwaitsPartner, condition.Evicted,
	condition.CertificateUnusable,
}

func bucketPath(kind simbucket.Kind) string { return "bucket: a fault in " + string(kind) }

// knownPaths lists the paths that some seed should reach.
func knownPaths() []string {
	all := []string{pathCrashInAppend, pathCrashInOtherWrite, pathMajorityServes, pathFailover, pathOvertaken, pathRemedy, pathRelaxedLost,
		pathLossShown, pathNothingLost, pathRemembered, pathJoinRepeated, pathTokenUsed, pathFirstWaits, pathLostScrubs, pathStalledTurn}
	for group, names := range map[string][]string{
		"seam": namesOf(seams), "fault": namesOf(faults), "task": namesOf(tasks), "disaster": namesOf(disasters),
		"log": loggedPaths, "clients": load.Paths, "backup": moments.Paths,
	} {
		for _, name := range names {
			all = append(all, group+": "+name)
		}
	}
	for _, name := range slices.Concat(ailments, damageAlarms, historyAlarms) {
		all = append(all, "condition: "+string(name))
	}
	for _, p := range condition.Promises {
		all = append(all, "bluff: "+string(p))
	}
	for _, m := range mistakes {
		all = append(all, "mistake: "+m.name)
	}
	for _, e := range excuses {
		all = append(all, "excuse: "+e.name)
	}
	for _, kind := range simbucket.Kinds {
		all = append(all, bucketPath(kind))
	}
	for _, kind := range shareKinds {
		all = append(all, sharePath(kind))
	}
	return slices.Concat(all, flightPaths(), advicePaths())
}
