package mvcc

import (
	"cmp"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// Member is a cluster member as MemberList shows it, together with the cluster's id. A Member is immutable. The member's id and the
// cluster's id are stored in the log, so they stay the same when the server's command-line flags change.
type Member struct {
	ClusterID uint64
	*pb.Member
	// Removed marks a permanent removal. Only the id and the peer URLs are kept. Raft may still need them to ask for the member's vote,
	// as long as the member is in Raft's configuration.
	Removed bool

	founder  bool
	position int64
}

// Founder reports whether m is the log's first member.
func (m *Member) Founder() bool { return m.founder }

// Position returns the log position of this state of the member. A higher position means a newer state, on any server.
func (m *Member) Position() int64 { return m.position }

// Members returns the members, sorted by id. The caller must not modify the slice.
func (ix *Index) Members() []*Member { return ix.members }

// MemberByID returns the member with this id, or nil.
func (ix *Index) MemberByID(id uint64) *Member {
	if i, known := searchMembers(ix.members, id); known {
		return ix.members[i]
	}
	return nil
}

func searchMembers(members []*Member, id uint64) (int, bool) {
	return slices.BinarySearchFunc(members, id, func(m *Member, id uint64) int { return cmp.Compare(m.ID, id) })
}

// Member returns the founder, the log's first member. On a single server that is the only member. If the founder was removed, Member
// returns the member with the lowest id. It returns nil if no member has been recorded.
func (ix *Index) Member() *Member {
	for _, m := range ix.members {
		if m.founder {
			return m
		}
	}
	if len(ix.members) > 0 {
		return ix.members[0]
	}
	return nil
}

// Cluster returns the id of the cluster, or 0 if no member has been recorded.
func (ix *Index) Cluster() uint64 { return ix.cluster }

// SameMembers reports whether two indexes of one log have the same current and removed members.
func (ix *Index) SameMembers(other *Index) bool {
	return slices.Equal(ix.members, other.members) && len(ix.removed) == len(other.removed)
}

// Removed reports whether the member with this id was removed.
func (ix *Index) Removed(id uint64) bool {
	_, gone := searchMembers(ix.removed, id)
	return gone
}

// RemovedMembers returns the removed members, sorted by id. The caller must not modify the slice.
func (ix *Index) RemovedMembers() []*Member { return ix.removed }

// Messages returns the members as messages of the Cluster API. The caller must not modify them.
func Messages(members []*Member) []*pb.Member {
	messages := make([]*pb.Member, len(members))
	for i, m := range members {
		messages[i] = m.Member
	}
	return messages
}

// applyMember records the newest state of a member. It ignores a member that was already removed.
func (b *Builder) applyMember(m *Member) {
	b.ix.cluster = m.ClusterID
	if b.ix.Removed(m.ID) {
		b.discard(m.position)
		return
	}
	b.ix.members = slices.Clone(b.ix.members)
	if old := b.ix.Member(); m.founder && old != nil && old.founder && old.ID != m.ID {
		b.dropMember(old.ID) // a log has only one founder, so the newer one replaces the older
	}
	b.dropMember(m.ID)
	if m.Removed {
		i, _ := searchMembers(b.ix.removed, m.ID)
		b.ix.removed = slices.Insert(slices.Clone(b.ix.removed), i, m)
		return
	}
	i, _ := searchMembers(b.ix.members, m.ID)
	b.ix.members = slices.Insert(b.ix.members, i, m)
}

// dropMember deletes a member in place. The caller must have cloned b.ix.members.
func (b *Builder) dropMember(id uint64) {
	if i, known := searchMembers(b.ix.members, id); known {
		b.discard(b.ix.members[i].position)
		b.ix.members = slices.Delete(b.ix.members, i, i+1)
	}
}

func encodeMember(m *Member) (kind uint8, meta []byte, err error) {
	kind, meta = KindMember, appendInts(nil, int64(m.ClusterID))
	if !m.founder || m.Removed {
		kind, meta = KindJoined, appendInts(meta, flag(m.Removed))
	}
	meta, err = proto.MarshalOptions{Deterministic: true}.MarshalAppend(meta, m.Member)
	return kind, meta, err
}

func decodeMember(e *drivers.Entry) (*Member, error) {
	d := decoder{buf: e.Meta}
	m := &Member{ClusterID: uint64(d.int()), Member: new(pb.Member), founder: e.Kind == KindMember, position: e.Position}
	var removed int64
	if e.Kind == KindJoined {
		removed = d.int()
		m.Removed = removed == 1
	}
	if err := proto.Unmarshal(d.buf, m.Member); err != nil || d.bad || removed < 0 || removed > 1 {
		return nil, fmt.Errorf("%w: member", ErrBadEntry)
	}
	return m, nil
}
