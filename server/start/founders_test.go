package start

import (
	"cmp"
	"errors"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/peer"
)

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
		"the founder is listed first": {cluster: 5, members: []*pb.Member{{ID: 2, PeerURLs: []string{url}}, other}},
		"removed":                     {cluster: 5, members: []*pb.Member{other}, want: ErrRemovedFounder},
		"added again":                 {cluster: 5, members: []*pb.Member{other, added}, want: ErrAdded},
		"replaced":                    {cluster: 5, members: []*pb.Member{other, serves}, want: ErrBootstrapped},
		"strangers":                   {cluster: 6, members: []*pb.Member{other}},
		"a member of a grown cluster": {cluster: 6, members: []*pb.Member{other, serves}, want: ErrBootstrapped},
		"added to a grown cluster":    {cluster: 6, members: []*pb.Member{other, added}, want: ErrAdded},
		"another token":               {cluster: founded, members: []*pb.Member{serves, other}},
		"a forgotten token":           {cluster: founded, self: membership.MemberID([]string{url}, "etcd-cluster"), members: []*pb.Member{serves, other}, want: ErrBootstrapped},
		"restored beside the old one": {cluster: 6, origin: 3, members: []*pb.Member{other, serves}},
	} {
		founder := raft.Identity{Cluster: 5, Member: uint64(cmp.Or(c.self, 2)), Origin: c.origin}
		if err := lostData(founder, []string{url}, &peer.ClusterView{Cluster: c.cluster, Members: c.members}); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", what, err, c.want)
		}
	}
}

func TestSharedName(t *testing.T) {
	at := func(name string, hosts ...string) *pb.Member { return &pb.Member{Name: name, PeerURLs: hosts} }
	members := []*pb.Member{at("", "1"), at("", "2")}
	for _, c := range []struct {
		initial []*pb.Member
		want    string
	}{
		{[]*pb.Member{at("a", "1"), at("b", "2")}, ""},
		{[]*pb.Member{at("a", "1", "2")}, "The name a is there more than once"},
		{[]*pb.Member{at("a", "1", "9")}, ""}, // one member with two URLs
	} {
		if got := sharedName(c.initial, members); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("sharedName for %v: got the wrong hint %q", c.initial, got)
		}
	}
}
