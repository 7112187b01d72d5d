package server

import (
	"cmp"
	"errors"
	"os"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// change retries a member change on each node, until the first node's index satisfies the given condition.
func change(t *testing.T, op any, done func(*mvcc.Index) bool, nodes ...*Node) {
	t.Helper()
	until(t, func() bool {
		for _, n := range nodes {
			if !done(nodes[0].store.Index()) {
				_, _ = n.cluster().Change(t.Context(), op)
			}
		}
		return done(nodes[0].store.Index())
	})
}

// awaitAll waits until the index of each node satisfies the given condition.
func awaitAll(t *testing.T, nodes []*Node, done func(*mvcc.Index) bool) {
	t.Helper()
	for _, n := range nodes {
		until(t, func() bool { return done(n.store.Index()) })
	}
}

func (m members) refused(t *testing.T, i int, want error) {
	t.Helper()
	n, err := m.open(t, i, config.ClusterStateNew)
	if err == nil {
		_ = n.Close()
	}
	if !errors.Is(err, want) {
		t.Fatalf("%s: %v, want %v", m.names[i], err, want)
	}
}

// Two members are removed, added again, and then lose their data. When they restart with their original flags, they must not create a
// second cluster. The IDs computed from those flags are no longer in the member list, because a member that is added again gets a new ID.
func TestLostAfterReplacement(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	for _, i := range []int{1, 2} {
		// Any other member may be the first to refuse the start, so each of them must know of each change.
		founder, others := m.identity(t, i).Member, slices.Delete(slices.Clone(nodes), i, i+1)
		removed := func(ix *mvcc.Index) bool { return ix.MemberByID(founder) == nil }
		change(t, &mvcc.RemoveMember{ID: founder}, removed, nodes...)
		awaitAll(t, others, removed)
		until(t, func() bool { return nodes[i].cluster().ended() != nil })
		stops[i]()
		if err := os.RemoveAll(m.dir[i]); err != nil {
			t.Fatal(err)
		}
		m.refused(t, i, errRemovedFounder)

		id := uint64(70 + i)
		add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: m.peers[i : i+1]}}
		listed := func(ix *mvcc.Index) bool { return ix.MemberByID(id) != nil }
		change(t, add, listed, others...)
		awaitAll(t, others, listed)
		m.refused(t, i, errAdded)
		n, err := m.open(t, i, "existing")
		if err != nil {
			t.Fatal(err)
		}
		nodes[i], stops[i] = n, run(t, n)
		until(t, func() bool {
			added := nodes[0].store.Index().MemberByID(id)
			return added != nil && checkUnpublished(added.Member) != nil
		})
	}
	stops[1]()
	stops[2]()
	for _, i := range []int{1, 2} {
		if err := os.RemoveAll(m.dir[i]); err != nil {
			t.Fatal(err)
		}
	}
	m.refused(t, 1, errBootstrapped)
	m.refused(t, 2, errBootstrapped)

	// A member that lost its data but passed the startup check must stop when a member with data comes back. Member 1 passes the check
	// because member 0, which has the data, is down. Member 1 alone has no majority.
	stops[0]()
	n, err := m.open(t, 1, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	stop := run(t, n)
	m.startOne(t, 0)
	until(t, func() bool { return errors.Is(n.cluster().ended(), errRemoved) })
	stop()
	m.refused(t, 1, errBootstrapped)
	m.refused(t, 2, errBootstrapped)
}

func TestFounderDetectsLostData(t *testing.T) {
	const url = "http://10.0.0.2:2380"
	other := &pb.Member{ID: 1, PeerURLs: []string{"http://10.0.0.1:2380"}, ClientURLs: []string{"http://10.0.0.1:2379"}}
	added := &pb.Member{ID: 9, PeerURLs: []string{url}}
	serves := &pb.Member{ID: 9, PeerURLs: []string{url}, ClientURLs: []string{"http://10.0.0.2:2379"}}
	founded := uint64(membership.ClusterID([]membership.ID{1, 9}))
	for what, c := range map[string]struct {
		cluster, origin uint64
		self            membership.ID // 0 means 2
		members         []*pb.Member
		want            error
	}{
		"nobody has begun":            {cluster: 5},
		"the founder has not begun":   {cluster: 5, members: []*pb.Member{other, {ID: 2, PeerURLs: []string{url}}}},
		"removed":                     {cluster: 5, members: []*pb.Member{other}, want: errRemovedFounder},
		"added again":                 {cluster: 5, members: []*pb.Member{other, added}, want: errAdded},
		"replaced":                    {cluster: 5, members: []*pb.Member{other, serves}, want: errBootstrapped},
		"strangers":                   {cluster: 6, members: []*pb.Member{other}},
		"a member of a grown cluster": {cluster: 6, members: []*pb.Member{other, serves}, want: errBootstrapped},
		"added to a grown cluster":    {cluster: 6, members: []*pb.Member{other, added}, want: errAdded},
		"another token":               {cluster: founded, members: []*pb.Member{serves, other}},
		"a forgotten token":           {cluster: founded, self: membership.MemberID([]string{url}, "etcd-cluster"), members: []*pb.Member{serves, other}, want: errBootstrapped},
		"restored beside the old one": {cluster: 6, origin: 3, members: []*pb.Member{other, serves}},
	} {
		founder := raft.Identity{Cluster: 5, Member: uint64(cmp.Or(c.self, 2)), Origin: c.origin}
		if err := lostData(founder, []string{url}, &peer.ClusterView{Cluster: c.cluster, Members: c.members}); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", what, err, c.want)
		}
	}
}
