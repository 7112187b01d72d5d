package cluster

import (
	"fmt"
	"log/slog"
	"net/url"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// peerPortWith serves a peer port until the test ends, and returns its URL.
func peerPortWith(t *testing.T, answer error) string {
	t.Helper()
	listeners, err := listen.Open([]url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}, listen.Options{})
	assert.OK(t, err)
	o := Options{Logger: slog.New(slog.DiscardHandler), Listen: func() ([]*listen.Listener, error) { return listeners, nil }}
	w, err := OpenWaiter(t.Context(), o, nil, answer)
	assert.OK(t, err)
	t.Cleanup(w.Close)
	return "http://" + listeners[0].Addr().String()
}

func TestSurveyFindsVacantMembers(t *testing.T) {
	text := func(message string) error { return status.Error(codes.Unavailable, message) }
	reworded := func(v start.Vacant, message string) error {
		s := status.Convert(VacantRefusal(v)).Proto()
		s.Message = message
		return status.ErrorProto(s)
	}
	const otherFlags = "another --initial-cluster"
	b := start.Vacant{Member: 0xb, Cluster: 0xc1}
	for name, c := range map[string]struct {
		answers []error // one for each URL
		silent  string  // the reason; empty if the member is vacant
	}{
		"vacant":              {answers: []error{VacantRefusal(b)}},
		"only the field":      {answers: []error{reworded(b, "other words")}},
		"one of several URLs": {answers: []error{text("down"), reworded(b, ""), text("down")}},
		"another member":      {[]error{reworded(start.Vacant{Member: 0xd, Cluster: 0xc1}, "")}, otherFlags},
		"another cluster":     {[]error{VacantRefusal(start.Vacant{Member: 0xb, Cluster: 0xc2})}, otherFlags},
		"another refusal":     {[]error{text("down")}, "down"},
	} {
		t.Run(name, func(t *testing.T) {
			other := &pb.Member{ID: b.Member, Name: "b"}
			for _, answer := range c.answers {
				other.PeerURLs = append(other.PeerURLs, peerPortWith(t, answer))
			}
			facts := start.Facts{Dir: new(datadir.Contents)}
			facts.RestoreIfEmpty, facts.HasPeerPort, facts.Others = true, true, 1
			facts.Backup, facts.Listened = &start.Backup{Found: true}, start.CallInterval
			facts.Founders = &start.Founders{Cluster: b.Cluster, Self: &pb.Member{ID: 0xa}, Others: []*pb.Member{other}}
			facts.Founders.Answers = AskMembers(t.Context(), peer.Dialing{}, facts.Founders.Others)
			if step := start.Next(&facts); (step.Action == start.Restore) != (c.silent == "") || !strings.Contains(fmt.Sprint(step.Why), c.silent) {
				t.Errorf("got %v, want the reason %q", step, c.silent)
			}
		})
	}
}
