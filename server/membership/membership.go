// Package membership computes member and cluster IDs as etcd does, and describes the wanted size of a cluster.
//
// Every response header contains the IDs, and tools compare them. So a configuration must produce the same IDs as in etcd.
//
// The package must not know where the configuration comes from, or who the current members are. It has no state.
package membership

import (
	"cmp"
	"crypto/sha1"
	"encoding/binary"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

// ID identifies a member or a cluster. An ID is a hash, so it is almost never 0 (one chance in 2^64).
type ID = types.ID

// Founder is a member of the initial cluster.
type Founder struct {
	Name string
	// PeerURLs may be in any order.
	PeerURLs []string
	// ID is the member's ID. The function Found sets it.
	ID ID
}

// ErrSameID says that two members would have the same id, since they have the same peer URLs.
var ErrSameID = errors.New("two members of the initial cluster have the same id")

// MemberID returns the ID of an initial member. It hashes the sorted peer URLs and the cluster token with SHA-1, and takes the first
// eight bytes. The member's name does not affect the ID.
func MemberID(peerURLs []string, token string) ID {
	return hashID([]byte(strings.Join(slices.Sorted(slices.Values(peerURLs)), "") + token))
}

// AddedMemberID returns the ID of a member added to a running cluster. It works like MemberID, but hashes the Unix time instead of the
// cluster token. So a member that is removed and added again gets a new ID.
func AddedMemberID(peerURLs []string, at time.Time) ID {
	return MemberID(peerURLs, strconv.FormatInt(at.Unix(), 10))
}

// ClusterID hashes the initial members' sorted IDs with SHA-1, and returns the first eight bytes. A cluster's ID never changes.
func ClusterID(founders []ID) ID {
	var b []byte
	for _, id := range slices.Sorted(slices.Values(founders)) {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	return hashID(b)
}

func hashID(b []byte) ID {
	sum := sha1.Sum(b)
	return ID(binary.BigEndian.Uint64(sum[:8]))
}

// Found computes the member IDs and the cluster ID of a new cluster. The returned members are a copy, sorted by ID.
func Found(founders []Founder, token string) ([]Founder, ID, error) {
	members := slices.Clone(founders)
	ids := make([]ID, len(members))
	for i, m := range members {
		members[i].ID = MemberID(m.PeerURLs, token)
		ids[i] = members[i].ID
	}
	slices.SortFunc(members, func(a, b Founder) int { return cmp.Compare(a.ID, b.ID) })
	for i := 1; i < len(members); i++ {
		if members[i].ID == members[i-1].ID {
			return nil, 0, ErrSameID
		}
	}
	return members, ClusterID(ids), nil
}
