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

// Membership requests are internal. As in etcd, they are checked when they are applied, against the current members. So if two
// requests conflict, the later one is refused. The checks run in etcd's order (RaftCluster.ValidateConfigurationChange in 3.7.4).
// Package etcdv3 translates the errors for clients.
//
// The table lists the checks of each request. "Ready" is the request's method of that name, which checks that a quorum remains. It runs
// only if the field Strict is set. The last column has the errors of the other checks.
//
//	AddMember      Ready (if Strict)   ErrMemberRemoved, ErrMemberExists, ErrPeerURLExists, ErrTooManyLearners (if adding a learner)
//	RemoveMember   Ready (if Strict)   ErrMemberRemoved, ErrMemberNotFound, ErrNotEnoughStarted (if removing the last voter)
//	PromoteMember  Ready (if Strict)   ErrMemberRemoved, ErrMemberNotFound, ErrMemberNotLearner
//	UpdateMember                       ErrMemberRemoved, ErrMemberNotFound, ErrPeerURLExists
//	PublishMember                      ErrMemberRemoved, ErrMemberNotFound
//
// Each response is the new list of members, a []*Member.

// Founding is an internal request that records the cluster's first member, the founder. If the log already has a member, the request
// changes nothing, and the server uses the existing cluster ID. The response is the founder, a *Member.
type Founding struct{ *Member }

// Bootstrap creates a cluster of several members, with Members[0] as the founder. It does nothing if the log already has a member.
type Bootstrap struct {
	ClusterID uint64
	Members   []*pb.Member
}

// AddMember adds a member to an existing cluster. The member's id must be set.
type AddMember struct {
	*pb.Member
	// MaxLearners limits the number of learners.
	MaxLearners int
	// If Strict is set, the method Ready first checks that a quorum remains after the change.
	Strict bool
}

// RemoveMember removes a member permanently. Its peer URLs stay known (see Index.RemovedMembers).
type RemoveMember struct {
	ID     uint64
	Strict bool
}

// PromoteMember makes a learner a voter. It does not check whether the learner has caught up.
type PromoteMember struct {
	ID     uint64
	Strict bool
}

// UpdateMember changes a member's peer URLs.
type UpdateMember struct {
	ID       uint64
	PeerURLs []string
}

// PublishMember records the name and client URLs of a member that has started. Nothing is written if neither has changed.
type PublishMember struct {
	ID         uint64
	Name       string
	ClientURLs []string
}

// voters returns the number of voting members, and how many of them have started. A member has started if it has a name.
func voters(members []*pb.Member) (all, started int) {
	for _, m := range members {
		if !m.IsLearner {
			all++
			if m.Name != "" {
				started++
			}
		}
	}
	return all, started
}

// checkQuorum returns an error if fewer than a quorum of voters have started.
func checkQuorum(all, started int) error {
	if started < all/2+1 {
		return ErrNotEnoughStarted
	}
	return nil
}

// Ready is etcd's strict reconfiguration check. After the change, a quorum of the voters must be members that have started. Otherwise
// Ready returns an error. There are two exceptions. A learner can always be added. A cluster with a single voter may add a second
// voter, if the first has started.
func (r *AddMember) Ready(members []*pb.Member) error {
	all, started := voters(members)
	if r.IsLearner || all == 1 && started == 1 {
		return nil
	}
	return checkQuorum(all+1, started)
}

// Ready is like AddMember.Ready. A learner can always be removed.
func (r *RemoveMember) Ready(members []*pb.Member) error {
	if slices.ContainsFunc(members, func(m *pb.Member) bool { return m.ID == r.ID && m.IsLearner }) {
		return nil
	}
	left := slices.DeleteFunc(slices.Clone(members), func(m *pb.Member) bool { return m.ID == r.ID })
	return checkQuorum(voters(left))
}

// Ready is like AddMember.Ready. The learner being promoted counts as a started voter.
func (r *PromoteMember) Ready(members []*pb.Member) error {
	all, started := voters(members)
	return checkQuorum(all+1, started+1)
}

// members evaluates a membership request. It passes any other request to ev.auth.
func (ev *evaluator) members(request any) (any, error) {
	var err error
	switch r := request.(type) {
	case *Member:
		return ev.member(r)
	case *Founding:
		if m := ev.b.ix.Member(); m != nil {
			return m, nil
		}
		return ev.member(r.Member)
	case *Bootstrap:
		err = ev.bootstrap(r)
	case *AddMember:
		err = ev.addMember(r)
	case *RemoveMember:
		err = ev.removeMember(r)
	case *PromoteMember:
		err = ev.promoteMember(r)
	case *UpdateMember:
		err = ev.updateMember(r)
	case *PublishMember:
		err = ev.publishMember(r)
	default:
		return ev.auth(request)
	}
	if err != nil {
		return nil, err
	}
	return ev.b.ix.Members(), nil
}

// member records a new state of an existing member, or the first state of the founder.
func (ev *evaluator) member(r *Member) (*Member, error) {
	m := *r
	if m.founder = len(ev.b.ix.members) == 0; !m.founder {
		old, err := ev.knownMember(m.ID)
		if err != nil {
			return nil, err
		}
		m.founder = old.founder
	}
	if err := ev.writeMember(&m); err != nil {
		return nil, err
	}
	return &m, nil
}

func (ev *evaluator) writeMember(m *Member) error {
	kind, meta, err := encodeMember(m)
	if err != nil {
		return err
	}
	m.position = ev.b.emit(kind, meta, nil)
	ev.b.applyMember(m)
	return nil
}

// changeMember copies a member, passes the copy to the callback, and then records the changed copy.
func (ev *evaluator) changeMember(old *Member, change func(*pb.Member)) error {
	m := &Member{ClusterID: old.ClusterID, Member: proto.CloneOf(old.Member), founder: old.founder}
	change(m.Member)
	return ev.writeMember(m)
}

func (ev *evaluator) knownMember(id uint64) (*Member, error) {
	if ev.b.ix.Removed(id) {
		return nil, ErrMemberRemoved
	}
	m := ev.b.ix.MemberByID(id)
	if m == nil {
		return nil, ErrMemberNotFound
	}
	return m, nil
}

// checkNewMember returns an error if the id of m was ever used, or if one of its peer URLs is in use.
func (ev *evaluator) checkNewMember(m *pb.Member) error {
	switch {
	case ev.b.ix.Removed(m.ID):
		return ErrMemberRemoved
	case ev.b.ix.MemberByID(m.ID) != nil:
		return ErrMemberExists
	}
	return ev.checkPeerURLs(m.ID, m.PeerURLs)
}

// checkPeerURLs returns an error if another member already has one of the URLs. The member with the given id is not checked.
func (ev *evaluator) checkPeerURLs(id uint64, urls []string) error {
	for _, m := range ev.b.ix.members {
		if m.ID != id && slices.ContainsFunc(m.PeerURLs, func(u string) bool { return slices.Contains(urls, u) }) {
			return ErrPeerURLExists
		}
	}
	return nil
}

func (ev *evaluator) bootstrap(r *Bootstrap) error {
	if len(ev.b.ix.members) > 0 {
		return nil
	}
	for i, m := range r.Members {
		if err := ev.checkNewMember(m); err != nil {
			return err
		}
		if err := ev.writeMember(&Member{ClusterID: r.ClusterID, Member: m, founder: i == 0}); err != nil {
			return err
		}
	}
	return nil
}

func (ev *evaluator) addMember(r *AddMember) error {
	members := Messages(ev.b.ix.members)
	if r.Strict {
		if err := r.Ready(members); err != nil {
			return err
		}
	}
	if err := ev.checkNewMember(r.Member); err != nil {
		return err
	}
	all, _ := voters(members)
	if all == 0 {
		return ErrNotEnoughStarted // there is no cluster
	}
	if r.IsLearner && len(members)-all >= r.MaxLearners {
		return ErrTooManyLearners
	}
	return ev.writeMember(&Member{ClusterID: ev.b.ix.cluster, Member: r.Member})
}

func (ev *evaluator) removeMember(r *RemoveMember) error {
	members := Messages(ev.b.ix.members)
	if r.Strict {
		if err := r.Ready(members); err != nil {
			return err
		}
	}
	m, err := ev.knownMember(r.ID)
	if err != nil {
		return err
	}
	// Never remove the last voter. etcd crashes in this case if its strict check is off.
	if all, _ := voters(members); all == 1 && !m.IsLearner {
		return ErrNotEnoughStarted
	}
	return ev.writeMember(&Member{ClusterID: m.ClusterID, Member: &pb.Member{ID: m.ID, PeerURLs: m.PeerURLs}, Removed: true})
}

func (ev *evaluator) promoteMember(r *PromoteMember) error {
	if r.Strict {
		if err := r.Ready(Messages(ev.b.ix.members)); err != nil {
			return err
		}
	}
	m, err := ev.knownMember(r.ID)
	switch {
	case err != nil:
		return err
	case !m.IsLearner:
		return ErrMemberNotLearner
	}
	return ev.changeMember(m, func(m *pb.Member) { m.IsLearner = false })
}

func (ev *evaluator) updateMember(r *UpdateMember) error {
	m, err := ev.knownMember(r.ID)
	if err != nil {
		return err
	}
	if err := ev.checkPeerURLs(r.ID, r.PeerURLs); err != nil {
		return err
	}
	return ev.changeMember(m, func(m *pb.Member) { m.PeerURLs = r.PeerURLs })
}

func (ev *evaluator) publishMember(r *PublishMember) error {
	m, err := ev.knownMember(r.ID)
	if err != nil || m.Name == r.Name && slices.Equal(m.ClientURLs, r.ClientURLs) {
		return err
	}
	return ev.changeMember(m, func(m *pb.Member) { m.Name, m.ClientURLs = r.Name, r.ClientURLs })
}
