package cluster

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
