//go:build released

package crash

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// oneWay must be well above the time of a sync, or batches do not overlap.
const oneWay = 25 * time.Millisecond

// moveAway puts a delaying proxy at the peer URL of a server that does not run yet. The proxy loses the last batches of a killed leader.
func (s *server) moveAway(t *testing.T) {
	port, err := ports.Free()
	assert.OK(t, err)
	s.Flags = append(slices.Clone(s.Flags), "--listen-peer-urls=http://"+ports.At(port))
	listener, err := net.Listen("tcp", strings.TrimPrefix(s.PeerURL, "http://"))
	assert.OK(t, err)
	(&relay.Relay{Dial: relay.To(ports.At(port)), Delay: oneWay, Lossy: true}).Start(t, listener)
}

// overlaps returns how many earlier batches were in flight, summed over all batches that the server has appended.
func (s *server) overlaps(t *testing.T) float64 {
	t.Helper()
	resp, err := http.Get("http://" + s.Endpoint + "/metrics")
	assert.OK(t, err)
	defer resp.Body.Close()
	page, err := io.ReadAll(resp.Body)
	assert.OK(t, err)
	metric := func(name string) (value float64) {
		_, rest, _ := strings.Cut(string(page), "\n"+name+" ")
		if _, err := fmt.Sscan(rest, &value); err != nil {
			t.Fatalf("the metric %s: %v", name, err)
		}
		return value
	}
	return metric("keelson_batches_in_flight_sum") - metric("keelson_batches_in_flight_count")
}

// lead makes the server the leader of these members.
func (s *server) lead(t *testing.T, id uint64, members []*server) {
	t.Helper()
	var asks []func(context.Context) error
	for _, m := range members {
		_, client := connect(t, m)
		asks = append(asks, func(ctx context.Context) error {
			_, err := client.MoveLeader(ctx, id)
			return err
		})
	}
	attempt := 0
	s.eventually(t, "the leadership", func(ctx context.Context) error {
		attempt++
		return asks[attempt%len(asks)](ctx) // only the leader obeys
	})
}

// TestReleasedFollowers kills a leader of this version while it sends overlapping batches to distant followers of the released
// version. They elect a leader, and the killed member returns.
func TestReleasedFollowers(t *testing.T) {
	t.Parallel()
	members, e := newCluster(t), expected{}
	leader := members[0]
	for _, s := range members {
		s.moveAway(t)
		if s != leader {
			s.Binary = *released
		}
	}
	launchAll(t, members...)
	leader.lead(t, e.awaitVoters(t, members...).members[leader.Name], members)
	_, check := keepWriting(t, slices.Repeat(members, 4))
	await.Until(t, "overlapping batches", func() bool { return leader.overlaps(t) >= 200 })
	killAll(t, leader)
	e.add(t, members[1], "/without the leader")
	launchAll(t, leader)
	revision := e.add(t, leader, "/returned")
	check()

	var hashes []uint32
	for _, s := range members {
		ctx, client := connect(t, s)
		resp, err := client.HashKV(ctx, s.Endpoint, revision)
		assert.OK(t, err)
		hashes = append(hashes, resp.Hash)
	}
	if slices.Min(hashes) != slices.Max(hashes) {
		t.Errorf("the hashes at revision %d differ: %x", revision, hashes)
	}
}
