package raft

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/machine"
)

// Options configures a Log. Database and Dir are required.
type Options struct {
	// Database configures the SQLite database.
	Database sqlite.Options
	// Dir is the directory of the Raft log. Its parent must exist.
	Dir string
	// HeartbeatInterval is the time between a leader's heartbeats. ElectionTimeout is how long a follower waits for a heartbeat before
	// starting an election. Defaults, as in etcd: 100 ms and 1 s.
	HeartbeatInterval, ElectionTimeout time.Duration
	// PreVote makes a member ask the others whether it could win an election, before it starts one.
	PreVote bool
	// ForgetSilentLeader makes a learner report no leader after two election timeouts without a heartbeat, as a voter does.
	// By default a learner names its last leader for ever, as in etcd.
	ForgetSilentLeader bool
	// Witnessed turns on the rules of PAIR.md. The caller then drives them through Log.Pair.
	Witnessed bool
	// MayVote keeps a starting member out of elections while it returns false: the member gives no vote, and counts none. It has no
	// effect on the only voter, or once a leader has called. It must not block. Optional.
	MayVote func() bool
	// MayFollowStranger makes a starting member ignore a leader that is not in its configuration, while it returns false. It has no effect
	// on a member that is still joining, or that has followed a leader. It must not block. Optional.
	MayFollowStranger func() bool
	// Diverged is called when a member proves to have entries that this leader never had. It must not block. Optional.
	Diverged func(member uint64)
	// LostCommitted is called when Raft has found committed entries missing, and has noted that (R12). It must not wait for Raft. Optional.
	LostCommitted func()
	// FirstTerm is the lowest term in which this member runs. Bootstrap stores it in the new Raft log. Optional.
	FirstTerm uint64
	// NewCopyJudge is called before each copy that this member fetches. It must not block. Optional.
	NewCopyJudge func() CopyJudge
	// Old Raft entries are removed after every SnapshotCount new entries. CatchUpEntries old entries are kept for slow members; a member
	// that lags by more fetches a database copy. If the Raft log is large, entries are removed sooner and fewer are kept.
	// Defaults, as in etcd: 10,000 and 5,000. A single server ignores both options.
	SnapshotCount, CatchUpEntries uint64
	// Timeout limits how long ReadIndex waits for a majority. Default: 7 s.
	Timeout time.Duration
	// CopyTimeout aborts a database copy that makes no progress for this long. Default: 30 s.
	CopyTimeout time.Duration
	// AcceptMixed opens files that are from different moments, as after a copy was put back over newer files. The newer writes then
	// win. By default Open refuses such files with ErrCorrupt.
	AcceptMixed bool
	// NoDirectIO makes a single server write its Raft log through the page cache, as a member of a cluster does.
	NoDirectIO bool
	// SaveRarely lets changes wait for hours before the database is saved, unless they are many. The Raft log has them meanwhile.
	SaveRarely bool
	// Small is for one of many logs in a process. The Raft log then begins with files of 128 KiB, which grow if they fill quickly.
	// The format is the same.
	Small bool
	// Machine can suspend and observe the member, and shrink its buffers. Only tests set it.
	Machine machine.Machine
	// Logger receives messages for operators. Default: slog.Default().
	Logger *slog.Logger

	// The following callbacks report durations for metrics. They are optional, and must not block.

	// Written is called after each write to the Raft log, and Synced after each sync of it.
	Written func(bytes int, took time.Duration)
	Synced  func(took time.Duration)
	// Saved is called after each save of the database.
	Saved func(took time.Duration)
	// MarkerMoved is called after a marker (Raft's snapshot) was written to the Raft log.
	MarkerMoved func(took time.Duration)
	// Copied is called after a copy of another member's database was fetched and stored.
	Copied func(took time.Duration)
}

func (o Options) withDefaults() Options {
	o.HeartbeatInterval = cmp.Or(o.HeartbeatInterval, 100*time.Millisecond)
	o.ElectionTimeout = cmp.Or(o.ElectionTimeout, time.Second)
	o.SnapshotCount = cmp.Or(o.SnapshotCount, 10_000)
	o.CatchUpEntries = cmp.Or(o.CatchUpEntries, 5_000)
	o.Timeout = cmp.Or(o.Timeout, 7*time.Second)
	o.CopyTimeout = cmp.Or(o.CopyTimeout, 30*time.Second)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	o.Database.Logger = cmp.Or(o.Database.Logger, o.Logger)
	o.Database.Machine = o.Machine
	o.Database.Lazy = true // the database may save late, because the Raft log has the unsaved batches
	if o.SaveRarely {
		o.Database.SaveEvery = rareDelay
		o.Database.CheckpointBytes = int64(o.Machine.Size(rareBytes))
	}
	for _, callback := range []*func(time.Duration){&o.Synced, &o.Saved, &o.MarkerMoved, &o.Copied} {
		if *callback == nil {
			*callback = func(time.Duration) {}
		}
	}
	return o
}

// electionTicks returns ElectionTimeout as a number of heartbeat intervals.
func (o Options) electionTicks() int { return max(int(o.ElectionTimeout/o.HeartbeatInterval), 2) }

func (o Options) wal() wal.Options {
	return wal.Options{
		Dir: o.Dir, Continues: o.Database.Path, SegmentBytes: int64(o.Machine.Size(segmentBytes)), Small: o.Small, FirstTerm: o.FirstTerm,
		CacheBytes: int64(o.Machine.Size(wal.DefaultCacheBytes)),
		ReadOnly:   o.Database.ReadOnly, Synced: o.Synced, Written: o.Written, Logger: o.Logger,
	}
}
