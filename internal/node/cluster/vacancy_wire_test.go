package cluster

import (
	"log/slog"
	"net/url"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	kt "github.com/keelson-io/keelson/test/kinetest"
)

// releasedVacantText is what earlier releases send and match, for member 0xb of cluster 0xc1.
const releasedVacantText = "member b has no data, and waits to restore cluster c1"

// peerPortWith serves a peer port until the test ends, and returns its URL.
func peerPortWith(t *testing.T, answer grpc.StreamHandler) string {
	t.Helper()
	listeners, err := listen.Open([]url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}, listen.Options{})
	kt.OK(t, err)
	o := Options{Logger: slog.New(slog.DiscardHandler), Listen: func() ([]*listen.Listener, error) { return listeners, nil }}
	closePort, err := servePeerPort(t.Context(), o, answer, func(*grpc.Server) {})
	kt.OK(t, err)
	t.Cleanup(closePort)
	return "http://" + listeners[0].Addr().String()
}

func TestSurveyFindsVacantMembers(t *testing.T) {
	text := func(message string) error { return status.Error(codes.Unavailable, message) }
	reworded := func(v vacantMember, message string) error {
		s := status.Convert(v.refusal()).Proto()
		s.Message = message
		return status.ErrorProto(s)
	}
	const otherFlags = "another --initial-cluster"
	b := vacantMember{member: 0xb, cluster: 0xc1}
	for name, c := range map[string]struct {
		answers []error // one for each URL
		silent  string  // the reason; empty if the member is vacant
	}{
		"this release":                  {answers: []error{b.refusal()}},
		"only the field":                {answers: []error{reworded(b, "other words")}},
		"one of several URLs":           {answers: []error{text("down"), reworded(b, ""), text("down")}},
		"an earlier release":            {answers: []error{text(releasedVacantText)}},
		"another member":                {[]error{reworded(vacantMember{member: 0xd, cluster: 0xc1}, "")}, otherFlags},
		"the field decides":             {[]error{reworded(vacantMember{member: 0xb, cluster: 0xc2}, releasedVacantText)}, otherFlags},
		"an earlier release, longer ID": {[]error{text(releasedVacantText + "f")}, otherFlags},
		"more words":                    {[]error{text(releasedVacantText + " no more")}, "no more"},
		"another refusal":               {[]error{text("down")}, "down"},
	} {
		t.Run(name, func(t *testing.T) {
			other := &pb.Member{ID: b.member, Name: "b"}
			for _, answer := range c.answers {
				other.PeerURLs = append(other.PeerURLs, peerPortWith(t, func(any, grpc.ServerStream) error { return answer }))
			}
			v := &Vacancy{self: 0xa, founders: &mvcc.Bootstrap{ClusterID: b.cluster, Members: []*pb.Member{{ID: 0xa}, other}}}
			s := v.Survey(t.Context())
			if (len(s.Vacant) == 1) != (c.silent == "") || !strings.Contains(strings.Join(s.silent, ""), c.silent) {
				t.Errorf("vacant: %q, silent: %q; want the reason %q", s.Vacant, s.silent, c.silent)
			}
		})
	}
}

// Earlier releases look for their sentence at the end of a line of the error.
func TestEarlierReleaseFindsVacantMember(t *testing.T) {
	v := &Vacancy{self: 0xb, founders: &mvcc.Bootstrap{ClusterID: 0xc1}}
	_, err := peer.Dialing{}.Members(t.Context(), []string{peerPortWith(t, v.answer)})
	if status.Code(err) != codes.Unavailable || !strings.HasSuffix(rpctext.Plain(err.Error()), releasedVacantText) {
		t.Errorf("got %v, want Unavailable with %q", err, releasedVacantText)
	}
}
