package etcdfile

import (
	"cmp"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// StorageVersion is the storage version to write when the reader's etcd version is unknown. etcd 3.6 refuses any newer storage version.
// etcd 3.7 accepts 3.6.0, and upgrades the file once the whole cluster runs 3.7.
//
// When you write this version, set Meta.ClusterVersion to 3.6.0 or leave it empty. etcd does not start if the file's cluster version is
// newer than etcd itself.
const StorageVersion = "3.6.0"

// Meta is a file's content other than rows.
type Meta struct {
	// Compact is the compact revision, or -1 if there was no compaction. The file has no rows for compacted versions.
	Compact int64
	// Revision is the current revision as etcd computes it: the maximum of 1, Compact and the last row's revision. Writer.Finish also
	// accepts 0, and then does not check this field.
	Revision int64

	// Index is the consistent index: the Raft index of the last entry applied to the file. It is 0 if unknown, as in a new etcd.
	Index uint64
	// Term is the Raft term of the entry at Index. It is 0 in a file of etcd 3.4.
	Term uint64
	// ConfState is a raftpb.ConfState in JSON; nil in a file of etcd 3.4.
	ConfState []byte
	// Version is the storage version, such as 3.6.0. It is empty in files of etcd 3.5 and earlier.
	Version string
	// ClusterVersion is the etcd version that all members support. It is empty if the file does not store it.
	// Meta does not record whether a downgrade is in progress.
	ClusterVersion string

	// Members is sorted by the hex string of the ID. Removed lists the member IDs that must not rejoin. A snapshot restore clears both.
	Members []Member
	Removed []uint64
	Leases  []Lease // sorted by id, compared as uint64
	Alarms  []*pb.AlarmMember
	Auth    Auth

	// Quotas holds Keelson's quotas by prefix, in an encoding that this package does not know. The file keeps their order.
	Quotas [][]byte
	// Lineage says which store the file comes from, in another such encoding. It is nil if the file does not say.
	Lineage []byte
	// Owner says that the store has taken over from another one, in a third such encoding. It is nil for any other store.
	Owner []byte
}

// Member is a member of the cluster, as etcd writes it in JSON.
type Member struct {
	ID         uint64   `json:"id"`
	PeerURLs   []string `json:"peerURLs"`
	IsLearner  bool     `json:"isLearner,omitempty"`
	Name       string   `json:"name,omitempty"`
	ClientURLs []string `json:"clientURLs,omitempty"`
}

// Lease describes an etcd lease. It does not list the attached keys: each key's row stores the lease ID.
type Lease struct {
	ID int64
	// TTL is the granted time to live in seconds.
	TTL int64
	// Remaining is the seconds left at the last checkpoint, or 0 if there was no checkpoint.
	Remaining int64
}

// Auth is etcd's authentication state.
type Auth struct {
	Enabled bool
	// Revision starts at 1 and rises with each change of the authentication state. It is 0 if the file stores no such revision.
	Revision uint64
	Users    []*authpb.User // sorted by name
	Roles    []*authpb.Role // sorted by name
}

// Complete fills in what a recent etcd expects, and returns m. A file of etcd 3.4 has no term, members or version. Data from kine or from
// a backup have no Raft state at all. Any state will do, because a restore starts a new Raft log.
func (m *Meta) Complete() *Meta {
	m.Version = StorageVersion
	m.ClusterVersion = cmp.Or(m.ClusterVersion, StorageVersion)
	m.Index = cmp.Or(m.Index, uint64(m.Revision))
	m.Term = cmp.Or(m.Term, 1)
	m.Auth.Revision = max(m.Auth.Revision, 1)
	if len(m.ConfState) == 0 {
		m.ConfState = []byte(`{"voters":[1],"auto_leave":false}`)
	}
	return m
}
