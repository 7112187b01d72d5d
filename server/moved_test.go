package server

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A member catches up even if the leader's peer URL changed while the member was down. The member must learn the new URL from the
// leader's announcement. It cannot learn the URL from the log, because it receives log entries only after it has replied to the leader.
func TestLeaderMovedWhileAway(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	stops[2]()
	moved := nodes[0].cluster().self()
	update := &mvcc.UpdateMember{ID: moved.Member, PeerURLs: []string{freeURL(t)}}
	until(t, func() bool {
		return slices.ContainsFunc(nodes[:2], func(n *Node) bool {
			_, err := n.cluster().Change(t.Context(), update)
			return err == nil
		})
	})
	stops[0]()
	now := m
	now.peers = slices.Clone(m.peers)
	now.peers[0] = update.PeerURLs[0]
	first, err := now.open(t, 0, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	run(t, first)
	// Transfer the leadership to member 0, whose URL changed. Member 1 knows the new URL from the log.
	until(t, func() bool {
		if !first.group.inCharge() {
			_ = nodes[1].cluster().MoveLeader(t.Context(), moved.Member)
		}
		return first.group.inCharge()
	})
	putSomewhere(t, "k", first, nodes[1])
	last, err := m.open(t, 2, "existing") // member 2 has the old URL both in its log and in its flags
	if err != nil {
		t.Fatal(err)
	}
	if at := last.store.Index().MemberByID(moved.Member).PeerURLs; !slices.Equal(at, m.peers[:1]) {
		t.Fatalf("got leader URLs %v, want the old ones", at)
	}
	run(t, last)
	until(t, func() bool {
		if !first.group.inCharge() { // an election changed the leader; the test needs the moved member as the leader
			_ = nodes[1].cluster().MoveLeader(t.Context(), moved.Member)
		}
		return last.store.Index().Rev == first.store.Index().Rev && slices.Equal(last.store.Index().MemberByID(moved.Member).PeerURLs, update.PeerURLs)
	})
	until(t, func() bool {
		_, err := last.store.Linearizable(t.Context())
		return err == nil
	})
}

// A returning member accepts the log from a leader that was added while the returning member was down.
func TestLeaderAddedWhileAway(t *testing.T) {
	const id = 0xadded
	m := newMembers(t, 3)
	nodes, stops := m.start(t)
	stops[2]()
	more := newMembers(t, 1)
	grown := members{names: append(slices.Clone(m.names), "n3"), dir: append(slices.Clone(m.dir), more.dir...), peers: append(slices.Clone(m.peers), more.peers...), clients: append(slices.Clone(m.clients), more.clients...)}
	add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: more.peers}}
	until(t, func() bool {
		return slices.ContainsFunc(nodes[:2], func(n *Node) bool {
			_, err := n.cluster().Change(t.Context(), add)
			return err == nil || n.store.Index().MemberByID(id) != nil
		})
	})
	added, err := grown.open(t, 3, "existing")
	if err != nil {
		t.Fatal(err)
	}
	run(t, added)
	lead := func() bool {
		for _, n := range nodes[:2] {
			if n.group.inCharge() {
				_ = n.cluster().MoveLeader(t.Context(), id)
			}
		}
		return added.group.inCharge()
	}
	until(t, lead)
	putSomewhere(t, "k", added)
	last, err := m.open(t, 2, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	run(t, last)
	until(t, func() bool {
		return lead() && last.store.Index().Rev == added.store.Index().Rev
	})
}

func TestOnlyNewerAddressClaimsCount(t *testing.T) {
	joined := &mvcc.Bootstrap{ClusterID: 9, Members: []*pb.Member{
		{ID: 1, PeerURLs: []string{"http://a"}}, {ID: 2, PeerURLs: []string{"http://b"}}, {ID: 3, PeerURLs: []string{"http://c"}},
	}}
	grown := func(ix *mvcc.Index, requests ...any) *mvcc.Index {
		t.Helper()
		b, results := mvcc.Evaluate(ix, mvcc.Env{}, requests)
		for _, r := range results {
			if r.Err != nil {
				t.Fatal(r.Err)
			}
		}
		end := b.End()
		end.Position += int64(len(b.Entries()))
		return b.Index(end)
	}
	nobody := mvcc.NewIndex()
	before := grown(nobody, joined)
	after := grown(before, &mvcc.UpdateMember{ID: 2, PeerURLs: []string{"http://bb"}}, &mvcc.RemoveMember{ID: 3})
	was, is := before.MemberByID(2).Position(), after.MemberByID(2).Position()
	if is <= was {
		t.Fatalf("the member's position went from %d to %d, want an increase", was, is)
	}
	configured := func(uint64) bool { return true }
	of := func(ix *mvcc.Index) *addresses {
		a := &addresses{dropped: map[uint64]bool{}, claims: map[uint64]peerLocation{}}
		a.update(ix, configured)
		return a
	}
	there := func(a *addresses, id uint64, want string) {
		t.Helper()
		if got := a.urls[id]; !slices.Equal(got, []string{want}) {
			t.Errorf("%d is at %v, want %s", id, got, want)
		}
	}
	bb := peerLocation{[]string{"http://bb"}, is}

	a := of(before)
	if a.recordClaim(before, 2, peerLocation{[]string{"http://x"}, was}) {
		t.Error("a claim no newer than the log was accepted")
	}
	if !a.recordClaim(before, 2, bb) || a.recordClaim(before, 2, bb) || a.recordClaim(before, 2, peerLocation{[]string{"http://x"}, is - 1}) {
		t.Error("a newer claim must be accepted exactly once")
	}
	there(a, 2, "http://bb")
	if a.recordClaim(before, 2, peerLocation{[]string{"http://bb"}, is + 1}) || a.claims[2].position != is+1 {
		t.Error("a newer claim with the same URLs must update only the position")
	}
	a.claims[2] = bb
	a.update(before, configured)
	there(a, 2, "http://bb")
	// An unknown sender may be a new member. Its claim is accepted only if the claim's position is after the end of the local log.
	if a.recordClaim(before, 4, peerLocation{[]string{"http://x"}, before.End.Position}) || a.urls[4] != nil {
		t.Error("the claim of a non-member was accepted")
	}
	if !a.recordClaim(before, 4, peerLocation{[]string{"http://d"}, after.End.Position}) {
		t.Error("the claim of a possible new member was refused")
	}
	a.update(before, configured)
	there(a, 4, "http://d")
	for id := range uint64(2 * maxClaims) {
		a.recordClaim(before, 1000+id, peerLocation{[]string{"http://x"}, after.End.Position})
	}
	if len(a.claims) > maxClaims {
		t.Errorf("got %d claims, want at most maxClaims", len(a.claims))
	}
	a.update(after, configured)
	there(a, 2, "http://bb")
	if a.urls[4] != nil {
		t.Error("the URLs of a non-member were kept")
	}
	if len(a.claims) != 0 {
		t.Errorf("got claims %v, want none", a.claims)
	}
	if a.recordClaim(after, 3, peerLocation{[]string{"http://x"}, is + 9}) {
		t.Error("the claim of a removed member was accepted")
	}
	there(a, 3, "http://c")

	// The log lists no members, so the URLs come from the flags or another member.
	a = of(nobody)
	if a.recordClaim(nobody, 2, bb) {
		t.Error("the claim of an unknown member was accepted")
	}
	a.seed([]*pb.Member{{ID: 2, PeerURLs: []string{"http://b"}}})
	if !a.recordClaim(nobody, 2, bb) {
		t.Error("the claim of a seeded member was refused")
	}
	there(a, 2, "http://bb")
	a.seed([]*pb.Member{{ID: 2, PeerURLs: []string{"http://b"}}})
	there(a, 2, "http://bb")
	a.update(after, configured)
	there(a, 2, "http://bb")
	if a.update(grown(after, &mvcc.UpdateMember{ID: 2, PeerURLs: []string{"http://bbb"}}), configured); len(a.claims) != 0 {
		t.Errorf("got claims %v, want none", a.claims)
	}
	there(a, 2, "http://bbb")
}
