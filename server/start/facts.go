package start

import (
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Facts is all that a start knows. Each step adds to it.
type Facts struct {
	Settings
	// Ended is how the last run of this process has ended. It is zero at the first start.
	Ended Transition
	// Rejoined is set if this process has already given up damaged data.
	Rejoined bool

	// Dir is nil while the directories must be inspected.
	Dir *datadir.Contents
	// HasData is set if there is a database, a Raft log, or a store in Postgres. It is known only with Peers or MayHaveEvidence.
	HasData bool
	// MayBegin is set if the --pki-dir has the permission to begin an empty store.
	MayBegin bool
	// Claimed is set while the server holds its directories, and has found no foreign data there.
	Claimed bool
	// Remains and Kept are the results of Examine, for a Damaged and for a Superseded server.
	Remains *selfmanage.Remains
	Kept    *Kept
	// Store is nil until the store is loaded.
	Store *StoreInfo

	// These say what a server without data has been allowed to do.
	Admission            *peerspb.Admission
	MayFound, MayBeEmpty bool

	Heard
}

// Settings has the flags that decide a start.
type Settings struct {
	Name, DataDir string
	// Site completes the commands in plans.
	Site selfmanage.Site
	// PeerURLs are this server's own, and AdvertisedURLs is --initial-advertise-peer-urls.
	PeerURLs, AdvertisedURLs []string
	// Peers is --peers. Terms has the flags on which all peers must agree before one founds.
	Peers selfmanage.Peers
	Terms string
	// SizeForMachines is set if Peers is the list of --pki-dir. It is the size for that many machines. Evicted is set if this one was removed.
	SizeForMachines int
	Evicted         bool
	// Others is the number of other servers in --initial-cluster, and Existing is --initial-cluster-state=existing.
	Others   int
	Existing bool
	// Discovers is set until discovery has had its turn.
	Discovers bool
	// Force is --force-new-cluster.
	Force          bool
	RestoreIfEmpty bool
	// HasBackup is set with a destination for backups, and HasPKI with --pki-dir. Neither is set for a store in memory.
	HasBackup, HasPKI bool
	// HasPeerPort is set without Peers, if --initial-cluster has other servers. It is also set for a single server with a peer URL of
	// its own, because its cluster may have grown.
	HasPeerPort bool
	// NoFiles is set for a log in Postgres or in memory. NoMember is set then too, and before a takeover of kine's data: the caller
	// opens the log itself.
	NoFiles, NoMember bool
}

// Heard is what others have said. The server forgets it when it waits.
type Heard struct {
	// Surveys has the answers of Peers, in the order of the calls.
	Surveys  []selfmanage.Survey
	Founders *Founders
	Backup   *Backup
	// Listened is how long the peer port has been open. Caller is the address of a member with data that has called it within CallInterval.
	Listened time.Duration
	Caller   string
	// Changed is set if the files of a Damaged server have changed since Examine.
	Changed bool
}

// Backup is what a listing of the backup's destination has shown.
type Backup struct {
	// Found is set if there is a continuous backup. Unusable is set if the listing has failed, or shows something else.
	Found    bool
	Unusable error
	// InUse is set until the backup's store is known to have stopped. It is only for RestoreIfEmpty.
	InUse error
	// Fellows has the names of that store's members apart from this server, if it had several.
	Fellows []string
}

// Kept describes the data of a member that has given way to another history.
type Kept struct {
	Own *peerspb.State
	Why string
	// Wrote is set unless the Raft log or the lineage proves that the other history has all writes.
	Wrote bool
	// Applied is the member's lineage. Whole also has the writes in its Raft log that may not be committed. Each is nil if it is unknown.
	Applied, Whole *lineage.Lineage
	// Other and OtherRevision are what the member last noted of the other history.
	Other         *lineage.Lineage
	OtherRevision int64
}

// StoreInfo describes a loaded store.
type StoreInfo struct {
	Index *mvcc.Index
	// Cluster and Member are the IDs in the Raft log. HadRaftLog is set if the database was ever used with one.
	Cluster, Member        uint64
	HasRaftLog, HadRaftLog bool
}

// Step is what a server does next.
type Step struct {
	Action Action
	// Why is the reason of Wait, Exit and Supersede. For Wait it may be Transient, Gated, or a condition.Condition.
	Why error
	// Cluster is the cluster of AskToJoin and Force. LeaderURLs are for the first, and Member is for the second.
	Cluster, Member uint64
	LeaderURLs      []string
	// Leader is the leader for Supersede, and a member that has one for DropOrder and NoteOther.
	Leader *peerspb.State
	// Admission is for Join and Begin.
	Admission *peerspb.Admission
	// AsFounder is set for Found and Open if --initial-cluster has all initial members, and there are several.
	AsFounder bool
}

// Transient marks a reason to wait that is normal for some seconds, for example during an election or while the peers start.
type Transient struct{ Why error }

func (t Transient) Error() string { return t.Why.Error() }

func (t Transient) Unwrap() error { return t.Why }
