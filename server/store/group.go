package store

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Group represents all servers of one store, as seen by this server. A store coordinates with other servers only through its group.
// A group answers questions, and leaves it to the store to connect the parts. Each group is of one of two kinds: Replicated or Equals.
type Group interface {
	Lifecycle
	Roster
	// SyncClock brings Store.Clock up to date, if anybody answers.
	SyncClock(ctx context.Context)
}

// Task runs until ctx ends. An error stops the store.
type Task = func(ctx context.Context) error

// Lifecycle lists the steps of a server's life, in order. Load calls the first method, Store.Start the second, and Store.Run the others.
type Lifecycle interface {
	// Bind gives the group its store, which has been loaded. It must not write.
	Bind(*Store)
	// Start makes this server take part in the group.
	Start(ctx context.Context) error
	// Identify returns this server's member record. It is called after the commit loop has started.
	Identify(ctx context.Context) (*mvcc.Member, error)
	// Launch starts the group's background tasks by calling spawn. It returns when clients may be served, or when ctx ends.
	// It returns false if ctx has ended a start that the operator may still give up. Neither a client nor a backup must see its changes.
	Launch(ctx context.Context, api etcdv3.Options, spawn func(Task)) (started bool)
	// Announce calls the callback once the other servers can see this server's client URLs. It may keep running until ctx ends.
	Announce(ctx context.Context, ready func()) error
}

// Roster says who the servers are.
type Roster interface {
	// Members returns the servers as MemberList shows them.
	Members() []*pb.Member
	// LeaderID returns the member that Status names as the leader, or 0.
	LeaderID() uint64
	HasLeader() bool
	// InCharge reports whether this server runs the tasks that only one server may run, such as backups.
	InCharge() bool
}

// Replicated is a group whose members each have files of their own. Raft replicates the log. A single server is a cluster of one.
type Replicated interface {
	Group
	Consensus
	Condition
	Redundancy
	etcdv3.Members
	etcdv3.LeaderFinder
	membership.Sizer
	// WantedMembers returns the size that the cluster should have, or 0 if its members are changed by hand.
	WantedMembers() int
	// Removing reports whether Raft still counts a member that the log no longer has.
	Removing() bool
	// Observe is an sqllog.Observer.
	Observe(sqllog.Update)
	// AwaitStop returns when stop is closed, ctx ends, or the group stops the server. An error says why the group has failed.
	AwaitStop(ctx context.Context, stop <-chan struct{}) error
}

// Consensus is a member's view of Raft.
type Consensus interface {
	// Leadership returns the current term, and whether this member leads in it.
	Leadership() (term uint64, leading bool)
	// Term returns the term that clients see. RaiseTerm keeps it from being lower than the argument, and does not block.
	Term() uint64
	RaiseTerm(uint64)
	// LeaderLost returns a channel that is closed after a long time without a leader.
	LeaderLost() <-chan struct{}
	// Quorate reports whether enough members are connected for a write.
	Quorate() bool
	// Indexes returns the index of the last Raft entry, and of the last applied one.
	Indexes() (last, applied uint64)
	Counts() metrics.Consensus
	// Serves reports whether this member votes in a cluster that takes clients. Clients see any other member as a learner.
	Serves() bool
}

// Condition is the state of a member's own data.
type Condition interface {
	// DiskFailure returns why this member cannot write its own files, or nil.
	DiskFailure() error
	// ReadFailure returns the error of a read that the disk refuses, or nil. It may concern only one sector.
	ReadFailure() error
	// Halted returns a channel that is closed while this member's disk hangs.
	Halted() <-chan struct{}
	// Corrupt reports whether a CORRUPT alarm applies to this member.
	Corrupt(ix *mvcc.Index) bool
	// Corrupted returns a channel that is closed while this member must leave the clients to the others.
	Corrupted() <-chan struct{}
}

// Redundancy says whether a cluster could do without any one member, and why members are missing.
type Redundancy interface {
	// Unprotected says why the cluster is not meant to outlast a loss, or returns "".
	Unprotected() string
	// ProveFailover is a condition.Proof, for a member that is up to date and connected to all others.
	ProveFailover(context.Context, condition.Effort) condition.Evidence
	// Absence answers from memory.
	Absence() Absence
}

// Absence is what a member knows about those that it misses.
type Absence struct {
	// Missing is the text of member_away. It is empty if no member is missing.
	Missing string
	// OfLeader is the plan for no_leader, and OfMembers that for member_away. Either may be empty.
	OfLeader, OfMembers remedy.Plan
	// WhyNoLeader may be empty: only a member with --peers can ask the others.
	WhyNoLeader string
	// Founding is set while the cluster has never had all its members.
	Founding bool
}

// Equals is a group whose servers share one log. Each of them may append. An in-memory server is such a group with one server.
type Equals interface {
	Group
	// Peers tells the scrubber about the other servers.
	Peers() sqllog.Peers
	// Database returns the database that holds the log, or nil for a log in memory.
	Database() Database
	// UpdateMember changes the peer URLs that MemberList shows for this server.
	UpdateMember(ctx context.Context, peerURLs []string) error
	// Tenure returns how often this server has taken charge.
	Tenure() uint64
	// BeforeRevision is like sqllog.Options.BeforeRevision.
	BeforeRevision(context.Context) error
	// Lost implements sqllog.Options.Lost.
	Lost([]mvcc.Alarm) error
	// Diverged is called once if the log has lost writes. The group takes this server off the list of servers, and calls recorded when
	// a restart would no longer hide the loss. Diverged must not block.
	Diverged(recorded func())
}

// Database is a database that holds a shared log. Any of the servers may be asked to free its space.
type Database interface {
	etcdv3.Compactor
	etcdv3.Backend
	etcdv3.Reclaimer
	// Lost returns a channel that is closed when this server can no longer follow the log.
	Lost() <-chan struct{}
	// Polled implements lessor.Options.Polled.
	Polled() time.Time
}

// equalTerm is the fixed Raft term that servers on a shared log report.
const equalTerm = 2

func (s *Store) term() uint64 {
	if s.raft == nil {
		return equalTerm
	}
	return s.raft.Term()
}

// Tenure returns a number that changes if this server loses the charge and gets it back.
func (s *Store) Tenure() uint64 {
	if s.raft == nil {
		return s.equals.Tenure()
	}
	term, _ := s.raft.Leadership()
	return term
}

func (s *Store) indexes() (last, applied uint64) {
	if s.raft != nil {
		return s.raft.Indexes()
	}
	position := uint64(s.Data.Index().End.Position)
	return position, position
}
