package conditions

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestMajorityLosesItsFiles(t *testing.T) {
	t.Parallel()
	all := []*server{newServer(t), newServer(t), newServer(t)}
	peers := fmt.Sprintf("--peers=n0=%s,n1=%s,n2=%s", all[0].PeerURL, all[1].PeerURL, all[2].PeerURL)
	for i, s := range all {
		s.Name = fmt.Sprint("n", i)
		s.start(peers, "--election-timeout=3000")
	}
	s, others := all[0].ready(), all[1:]
	whole := func(st status) bool { return st.sound() && st.Promises[2].State == condition.Kept }
	s.awaitStatus(whole)

	// A test write would end the two members, which may have the only copy.
	for _, other := range others {
		assert.OK(t, os.RemoveAll(other.DataDir))
	}
	for range 2 {
		s.awaitStatus(func(st status) bool { return st.has(condition.StorageFailing) && !st.has(condition.MemberAway) })
	}

	for _, other := range others {
		other.Kill()
	}
	for _, other := range others {
		other.start(peers)
	}
	st := s.awaitStatus(func(st status) bool {
		says := func(text string) bool { return strings.Contains(st.find(condition.NoLeader).Text, text) }
		return lacksLeader(st) && says("n1 has no data") && says("n2 has no data") && says("n0 has the newest data")
	})
	operator.Follow(t, condition.NoLeader, st.find(condition.NoLeader).Plan[0], s.inCluster(0).hands)
	s.ready().awaitStatus(whole)
}
