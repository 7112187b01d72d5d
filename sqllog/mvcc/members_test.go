package mvcc

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestMemberRoundTrip(t *testing.T) {
	for _, m := range []*Member{
		{ClusterID: math.MaxUint64, Member: &pb.Member{ID: math.MaxUint64, Name: "n", ClientURLs: []string{"http://a"}}, founder: true},
		{ClusterID: math.MaxUint64, Member: &pb.Member{ID: 1, PeerURLs: []string{"http://a", "http://b"}, IsLearner: true}},
		{ClusterID: 0, Member: &pb.Member{ID: 7}, Removed: true},
		{ClusterID: 5, Member: &pb.Member{ID: 8, PeerURLs: []string{"http://a"}}, Removed: true},
	} {
		kind, meta, err := encodeMember(m)
		if err != nil {
			t.Fatal(err)
		}
		got, err := decodeMember(&drivers.Entry{Position: 3, Kind: kind, Meta: meta})
		if err != nil || got.ClusterID != m.ClusterID || !proto.Equal(got.Member, m.Member) || got.Removed != m.Removed || got.founder != m.founder || got.position != 3 {
			t.Errorf("decodeMember() = %+v, %v, want the encoded member at position 3", got, err)
		}
	}
}

// The founder is the log's first member. The encoding of its entry must never change.
func TestFounderEncoding(t *testing.T) {
	old := []byte{0xad, 0x02, 0x08, 0x07, 0x12, 0x01, 'n', 0x1a, 0x01, 'p', 0x22, 0x01, 'c'}
	m := &Member{ClusterID: 301, Member: &pb.Member{ID: 7, Name: "n", PeerURLs: []string{"p"}, ClientURLs: []string{"c"}}}
	b, results := Evaluate(NewIndex(), Env{}, []any{m, m})
	for i, e := range b.Entries() {
		if results[i].Err != nil || e.Kind != 8 || string(e.Meta) != string(old) {
			t.Errorf("got error %v, kind %d, meta %x, want nil, 8 and the old encoding", results[i].Err, e.Kind, e.Meta)
		}
	}
	loaded := NewIndex().Edit(false)
	for pos := range int64(2) {
		if err := loaded.Load([]drivers.Entry{{Position: pos + 1, Kind: 8, Meta: old}}); err != nil {
			t.Fatal(err)
		}
	}
	ix := loaded.Index(drivers.End{Position: 2})
	if got := ix.Member(); len(ix.Members()) != 1 || got != ix.MemberByID(7) || !got.Founder() || !proto.Equal(got.Member, m.Member) || ix.Cluster() != 301 {
		t.Errorf("%v of %d members, cluster %d", got, len(ix.Members()), ix.Cluster())
	}
	if g := Positions(loaded.TakeGarbage()); !slices.Equal(g, []int64{1}) {
		t.Errorf("got garbage %v, want [1]", g)
	}
}

// three returns a cluster of three voters. The founder (member 20, the first in the list) has no name, so it counts as not started.
func three(t *testing.T) *Index {
	ix, results := sequence(t, NewIndex(), &Bootstrap{ClusterID: 9, Members: []*pb.Member{
		{ID: 20, PeerURLs: []string{"http://b"}},
		{ID: 10, PeerURLs: []string{"http://a"}, Name: "a"},
		{ID: 30, PeerURLs: []string{"http://c", "http://cc"}, Name: "c"},
	}})
	if results[0].Err != nil {
		t.Fatal(results[0].Err)
	}
	return ix
}

func ids(members []*Member) (ids []uint64) {
	for _, m := range members {
		ids = append(ids, m.ID)
	}
	return ids
}

func TestBootstrap(t *testing.T) {
	ix := three(t)
	again, results := sequence(t, ix, &Bootstrap{ClusterID: 1, Members: []*pb.Member{{ID: 1}}}, &Founding{&Member{ClusterID: 1, Member: &pb.Member{ID: 1}}})
	if dump(again) != dump(ix) || !slices.Equal(ids(results[0].Response.([]*Member)), []uint64{10, 20, 30}) || results[1].Response.(*Member).ID != 20 {
		t.Errorf("bootstrap of an existing cluster: got %v, want no change", results)
	}
	if ix.Cluster() != 9 || ix.Member().ID != 20 || len(ix.RemovedMembers()) != 0 {
		t.Error(dump(ix))
	}
	for _, twins := range [][]*pb.Member{{{ID: 1}, {ID: 1}}, {{ID: 1, PeerURLs: []string{"u"}}, {ID: 2, PeerURLs: []string{"u"}}}} {
		b, results := Evaluate(NewIndex(), Env{}, []any{&Bootstrap{ClusterID: 1, Members: twins}})
		if results[0].Err == nil || len(b.Entries()) != 0 {
			t.Errorf("duplicate members: got %v and %d entries, want an error and no entries", results[0].Err, len(b.Entries()))
		}
	}
}

// TestMembersRefused covers each check. If two checks fail, the error must come from the one that etcd runs first.
func TestMembersRefused(t *testing.T) {
	member := func(id uint64, urls ...string) *pb.Member { return &pb.Member{ID: id, PeerURLs: urls} }
	learner := func(id uint64, urls ...string) *pb.Member {
		return &pb.Member{ID: id, PeerURLs: urls, IsLearner: true}
	}
	publish := func(id uint64) any { return &PublishMember{ID: id, Name: fmt.Sprint(id)} }
	gone := []any{&AddMember{Member: member(40, "http://d")}, &RemoveMember{ID: 40}}
	withLearner := &AddMember{Member: learner(50, "http://l"), MaxLearners: 1, Strict: true}
	for _, c := range []struct {
		name    string
		before  []any
		request any
		want    error
	}{
		{"add", nil, &AddMember{Member: member(40, "http://d")}, nil},
		{"add strictly, two of three started", nil, &AddMember{Member: member(40, "http://d"), Strict: true}, ErrNotEnoughStarted},
		{"add strictly, three of three started", []any{publish(20)}, &AddMember{Member: member(40, "http://d"), Strict: true}, nil},
		{"add strictly, what is there", nil, &AddMember{Member: member(10, "http://a"), Strict: true}, ErrNotEnoughStarted},
		{"add the id of one removed", gone, &AddMember{Member: member(40, "http://a")}, ErrMemberRemoved},
		{"add an id twice", nil, &AddMember{Member: member(10, "http://a")}, ErrMemberExists},
		{"add a URL twice", nil, &AddMember{Member: member(40, "http://x", "http://cc")}, ErrPeerURLExists},
		{"add the URL of one removed", gone, &AddMember{Member: member(41, "http://d")}, nil},
		{"add a learner", nil, withLearner, nil},
		{"add a second learner", []any{withLearner}, &AddMember{Member: learner(51, "http://m"), MaxLearners: 1}, ErrTooManyLearners},
		{"add one of two learners", []any{withLearner}, &AddMember{Member: learner(51, "http://m"), MaxLearners: 2}, nil},
		{"add a voter beside the learner", []any{withLearner}, &AddMember{Member: member(51, "http://m"), MaxLearners: 1}, nil},
		{"add a learner's URL as a learner", []any{withLearner}, &AddMember{Member: learner(51, "http://l"), MaxLearners: 1}, ErrPeerURLExists},
		{"add no learner", nil, &AddMember{Member: learner(50, "http://l")}, ErrTooManyLearners},

		{"remove", nil, &RemoveMember{ID: 20, Strict: true}, nil},
		{"remove strictly, one of two left started", nil, &RemoveMember{ID: 10, Strict: true}, ErrNotEnoughStarted},
		{"remove, one of two left started", nil, &RemoveMember{ID: 10}, nil},
		{"remove nobody", nil, &RemoveMember{ID: 1, Strict: true}, ErrMemberNotFound},
		{"remove twice", gone, &RemoveMember{ID: 40, Strict: true}, ErrMemberRemoved},
		{"remove a learner", []any{withLearner}, &RemoveMember{ID: 50, Strict: true}, nil},
		{"remove the last that votes", []any{withLearner, &RemoveMember{ID: 10}, &RemoveMember{ID: 20}}, &RemoveMember{ID: 30}, ErrNotEnoughStarted},

		{"promote", []any{withLearner}, &PromoteMember{ID: 50, Strict: true}, nil},
		{"promote strictly, one of three started", []any{withLearner, &PublishMember{ID: 10}}, &PromoteMember{ID: 50, Strict: true}, ErrNotEnoughStarted},
		{"promote, one of three started", []any{withLearner, &PublishMember{ID: 10}}, &PromoteMember{ID: 50}, nil},
		{"promote nobody", nil, &PromoteMember{ID: 1, Strict: true}, ErrMemberNotFound},
		{"promote one removed", gone, &PromoteMember{ID: 40}, ErrMemberRemoved},
		{"promote one that votes", nil, &PromoteMember{ID: 10, Strict: true}, ErrMemberNotLearner},

		{"update", nil, &UpdateMember{ID: 10, PeerURLs: []string{"http://z"}}, nil},
		{"update to the same", nil, &UpdateMember{ID: 30, PeerURLs: []string{"http://cc"}}, nil},
		{"update to another's", nil, &UpdateMember{ID: 10, PeerURLs: []string{"http://cc"}}, ErrPeerURLExists},
		{"update nobody", nil, &UpdateMember{ID: 1, PeerURLs: []string{"http://cc"}}, ErrMemberNotFound},
		{"update one removed", gone, &UpdateMember{ID: 40, PeerURLs: []string{"http://cc"}}, ErrMemberRemoved},

		{"publish", nil, publish(20), nil},
		{"publish nobody", nil, publish(1), ErrMemberNotFound},
		{"publish one removed", gone, publish(40), ErrMemberRemoved},

		{"record one", nil, &Member{ClusterID: 9, Member: member(30)}, nil},
		{"record nobody", nil, &Member{ClusterID: 9, Member: member(1)}, ErrMemberNotFound},
		{"record one removed", gone, &Member{ClusterID: 9, Member: member(40)}, ErrMemberRemoved},
	} {
		t.Run(c.name, func(t *testing.T) {
			ix, results := sequence(t, three(t), c.before...)
			for _, r := range results {
				if r.Err != nil {
					t.Fatal(r.Err)
				}
			}
			before := dump(ix)
			b, results := Evaluate(ix, Env{}, []any{c.request})
			if !errors.Is(results[0].Err, c.want) || (c.want == nil) != (len(b.Entries()) == 1) {
				t.Errorf("%v, %d entries; want %v", results[0].Err, len(b.Entries()), c.want)
			}
			if dump(ix) != before {
				t.Error("Evaluate changed the original index")
			}
		})
	}
}

// TestMembersChange checks the effect of each request. A PublishMember request that changes nothing writes no entry.
func TestMembersChange(t *testing.T) {
	ix, results := sequence(t, three(t),
		&AddMember{Member: &pb.Member{ID: 25, PeerURLs: []string{"http://d"}, IsLearner: true}, MaxLearners: 1},
		&PublishMember{ID: 25, Name: "d", ClientURLs: []string{"http://dc"}},
		&UpdateMember{ID: 25, PeerURLs: []string{"http://dd"}},
		&PromoteMember{ID: 25, Strict: true},
	)
	want := &pb.Member{ID: 25, Name: "d", PeerURLs: []string{"http://dd"}, ClientURLs: []string{"http://dc"}}
	if got := ix.MemberByID(25); got.ClusterID != 9 || got.Founder() || !proto.Equal(got.Member, want) {
		t.Errorf("member 25 is %v, want voter d of cluster 9 with the updated URLs, and not the founder", got)
	}
	if got := results[1].Response.([]*Member)[2]; !got.IsLearner || got.Name != "d" || got.PeerURLs[0] != "http://d" {
		t.Errorf("an earlier answer is now %v", got)
	}
	b, results := Evaluate(ix, Env{}, []any{&PublishMember{ID: 25, Name: "d", ClientURLs: []string{"http://dc"}}})
	if results[0].Err != nil || len(b.Entries()) != 0 || len(results[0].Response.([]*Member)) != 4 {
		t.Errorf("published again: %v, %d entries", results[0], len(b.Entries()))
	}
	// After the founder is removed, Member returns the member with the lowest id.
	ix, _ = sequence(t, ix, &RemoveMember{ID: 20, Strict: true})
	if !slices.Equal(ids(ix.Members()), []uint64{10, 25, 30}) || !ix.Removed(20) || ix.MemberByID(20) != nil || ix.Member().ID != 10 || ix.Cluster() != 9 {
		t.Error(dump(ix))
	}
}

// membersModel is a naive store of members.
type membersModel struct {
	members map[uint64]*pb.Member
	removed map[uint64]*pb.Member // id and peer URLs
}

func (m membersModel) request(request any) {
	change := func(id uint64, change func(*pb.Member)) {
		next := proto.CloneOf(m.members[id])
		change(next)
		m.members[id] = next
	}
	switch r := request.(type) {
	case *Bootstrap:
		for _, member := range r.Members {
			if len(m.members) < len(r.Members) {
				m.members[member.ID] = member
			}
		}
	case *AddMember:
		m.members[r.ID] = r.Member
	case *RemoveMember:
		m.removed[r.ID] = &pb.Member{ID: r.ID, PeerURLs: m.members[r.ID].PeerURLs}
		delete(m.members, r.ID)
	case *PromoteMember:
		change(r.ID, func(m *pb.Member) { m.IsLearner = false })
	case *UpdateMember:
		change(r.ID, func(m *pb.Member) { m.PeerURLs = r.PeerURLs })
	case *PublishMember:
		change(r.ID, func(m *pb.Member) { m.Name, m.ClientURLs = r.Name, r.ClientURLs })
	}
}

func randomMember(r *rand.Rand) any {
	id, urls, strict := 1+r.Uint64N(30), []string{fmt.Sprint("http://", r.IntN(30))}, r.IntN(2) == 0
	switch r.IntN(7) {
	case 0:
		return &Bootstrap{ClusterID: 9, Members: []*pb.Member{{ID: id, PeerURLs: urls}, {ID: id + 1, PeerURLs: []string{"http://other"}, Name: "started"}}}
	case 1, 2:
		return &AddMember{Member: &pb.Member{ID: id, PeerURLs: urls, IsLearner: r.IntN(2) == 0}, MaxLearners: r.IntN(4), Strict: strict}
	case 3:
		return &RemoveMember{ID: id, Strict: strict}
	case 4:
		return &PromoteMember{ID: id, Strict: strict}
	case 5:
		return &UpdateMember{ID: id, PeerURLs: urls}
	}
	return &PublishMember{ID: id, Name: fmt.Sprint("m", id), ClientURLs: urls}
}

// After random requests, the members match the model and include a voter. Loading the log gives the same members, even after a scrub.
func TestMembersModel(t *testing.T) {
	for seed := range uint64(30) {
		r := rand.New(rand.NewPCG(seed, 12))
		m, log, ix := membersModel{map[uint64]*pb.Member{}, map[uint64]*pb.Member{}}, newTestLog(), NewIndex()
		for range 150 {
			request := randomMember(r)
			b, results := Evaluate(ix, Env{}, []any{request})
			if len(m.members) == 0 && results[0].Err == nil {
				if _, ok := request.(*Bootstrap); !ok {
					t.Fatalf("%T made a cluster", request)
				}
			}
			if results[0].Err == nil {
				m.request(request)
			}
			ix = b.Index(log.append(b.Entries()))
			m.compare(t, ix)
			if r.IntN(8) == 0 {
				ix = scrubSome(t, r, log, ix)
				m.compare(t, ix)
			}
		}
		if len(m.members) == 0 || len(m.removed) == 0 {
			t.Errorf("seed %d: nothing happened", seed)
		}
	}
}

// scrubSome scrubs part of the garbage, and compares the reloaded index with ix. It returns the reloaded index.
func scrubSome(t *testing.T, r *rand.Rand, log *testLog, ix *Index) *Index {
	t.Helper()
	b := ix.Edit(false)
	free := Positions(b.TakeGarbage())
	ix = b.Index(ix.End)
	for _, pos := range free {
		if pos != ix.End.Position && r.IntN(2) == 0 {
			delete(log.entries, pos)
		}
	}
	loaded := log.load(t)
	if dump(loaded) != dump(ix) {
		t.Fatalf("loaded\n%s\ninstead of\n%s", dump(loaded), dump(ix))
	}
	return loaded
}

func (m membersModel) compare(t *testing.T, ix *Index) {
	t.Helper()
	if want := slices.Sorted(maps.Keys(m.members)); !slices.Equal(ids(ix.Members()), want) {
		t.Fatalf("members %d, want %d", ids(ix.Members()), want)
	}
	if want := slices.Sorted(maps.Keys(m.removed)); !slices.Equal(ids(ix.RemovedMembers()), want) {
		t.Fatalf("removed %d, want %d", ids(ix.RemovedMembers()), want)
	}
	for _, got := range ix.RemovedMembers() {
		if !got.Removed || !proto.Equal(got.Member, m.removed[got.ID]) {
			t.Fatalf("removed %v, want %v", got, m.removed[got.ID])
		}
	}
	founders := 0
	for id, member := range m.members {
		got := ix.MemberByID(id)
		if !proto.Equal(got.Member, member) || ix.Removed(id) || got.ClusterID != ix.Cluster() {
			t.Fatalf("member %v, want %v", got, member)
		}
		if got.Founder() {
			founders++
		}
	}
	if all, _ := voters(Messages(ix.Members())); all == 0 && len(m.members) > 0 || founders > 1 || (ix.Member() == nil) != (len(m.members) == 0) {
		t.Fatalf("got %d voters, %d founders, Member() = %v; a cluster needs a voter, at most one founder and a Member", all, founders, ix.Member())
	}
}

// The first Founding request records the founder. Later ones only return it: in the same batch, in later batches, and after a reload.
func TestFounding(t *testing.T) {
	founder := func(n uint64) *Founding {
		return &Founding{&Member{ClusterID: n, Member: &pb.Member{ID: n, Name: fmt.Sprint("server ", n), PeerURLs: []string{"http://a"}}}}
	}
	log := newTestLog()
	b, results := Evaluate(NewIndex(), Env{}, []any{founder(1), founder(2)})
	ix := b.Index(log.append(b.Entries()))
	for range 3 {
		for i, r := range results {
			if m := r.Response.(*Member); r.Err != nil || m.ClusterID != 1 || m.ID != 1 || m.Name != "server 1" {
				t.Errorf("request %d: got %v, %v, want server 1 and no error", i, m, r.Err)
			}
		}
		if len(log.entries) != 1 || ix.Member().ClusterID != 1 {
			t.Errorf("got %d entries and cluster %d, want 1 and 1", len(log.entries), ix.Member().ClusterID)
		}
		ix = log.load(t)
		b, results = Evaluate(ix, Env{}, []any{founder(3)})
		log.append(b.Entries())
	}
	// A Founding request returns the existing founder even if a *Member request recorded that founder.
	ix, _ = sequence(t, NewIndex(), founder(1).Member)
	if _, results := sequence(t, ix, founder(2)); results[0].Response.(*Member).ClusterID != 1 {
		t.Errorf("Founding returned %v, want a member of cluster 1", results[0])
	}
}

// The only voter may add a second one although that makes no quorum. A learner may leave a cluster that has no quorum.
func TestExceptionsToTheStrictCheck(t *testing.T) {
	started, waiting, learner := &pb.Member{ID: 1, Name: "a"}, &pb.Member{ID: 2}, &pb.Member{ID: 3, IsLearner: true}
	add := &AddMember{Member: &pb.Member{ID: 4}}
	assertIs(t, add.Ready([]*pb.Member{started, learner}), nil)
	assertIs(t, add.Ready([]*pb.Member{waiting}), ErrNotEnoughStarted)
	assertIs(t, add.Ready([]*pb.Member{started, waiting}), ErrNotEnoughStarted)
	all := []*pb.Member{started, waiting, learner}
	assertIs(t, (&RemoveMember{ID: learner.ID}).Ready(all), nil)
	assertIs(t, (&RemoveMember{ID: started.ID}).Ready(all), ErrNotEnoughStarted)
}

// Names and URLs may come from flags, which need not be UTF-8.
func TestMemberThatCannotBeEncodedIsRefused(t *testing.T) {
	founder := &Bootstrap{ClusterID: 9, Members: []*pb.Member{{ID: 1}}}
	for _, requests := range [][]any{
		{&Bootstrap{ClusterID: 9, Members: []*pb.Member{{ID: 1}, {ID: 2, Name: "\xff"}}}},
		{&Founding{&Member{ClusterID: 9, Member: &pb.Member{ID: 1, Name: "\xff"}}}},
		{founder, &AddMember{Member: &pb.Member{ID: 2, Name: "\xff"}}},
		{founder, &UpdateMember{ID: 1, PeerURLs: []string{"\xff"}}},
		{founder, &PublishMember{ID: 1, Name: "\xff"}},
	} {
		last := len(requests) - 1
		s := storeAfter(t, requests[:last]...)
		before := dump(s.Index)
		assert.Fails(t, s.do(requests[last]), "UTF-8")
		assert.Equal(t, dump(s.Index), before)
	}
}

func TestSameMembers(t *testing.T) {
	ix, add := three(t), &AddMember{Member: &pb.Member{ID: 40}}
	for _, c := range []struct {
		requests []any
		same     bool
	}{
		{[]any{putValue("k", "")}, true},
		{[]any{add}, false},
		{[]any{&PublishMember{ID: 20, Name: "b"}}, false},
		{[]any{add, &RemoveMember{ID: 40}}, false},
	} {
		after, _ := sequence(t, ix, c.requests...)
		assert.Equal(t, after.SameMembers(ix), c.same)
	}
}

func TestNewerFounderReplacesTheOlder(t *testing.T) {
	log := newTestLog()
	log.append([]drivers.Entry{{Position: 1, Kind: KindMember, Meta: []byte{9, 8, 1}}, {Position: 2, Kind: KindMember, Meta: []byte{9, 8, 2}}})
	assert.Equal(t, fmt.Sprint(ids(log.load(t).Members())), "[2]")
}
