package mvcc

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// Applying the differences to the live state of any earlier index must give the present one, also across a pruned compaction.
func TestChangedSince(t *testing.T) {
	random := rand.New(rand.NewPCG(87, 1))
	key := func() string { return fmt.Sprintf("/%04d", random.IntN(2000)) }
	history := []*Index{NewIndex()}
	for range 60 {
		ix := history[len(history)-1]
		var requests []any
		for range 1 + random.IntN(200) {
			switch id, from := 1+random.Int64N(100), key(); random.IntN(20) {
			case 0:
				requests = append(requests, &pb.DeleteRangeRequest{Key: []byte(from), RangeEnd: []byte(from[:4] + ":")})
			case 1, 2:
				requests = append(requests, &pb.LeaseGrantRequest{ID: id, TTL: 10 + random.Int64N(3)})
			case 3:
				requests = append(requests, &pb.LeaseRevokeRequest{ID: id})
			default:
				requests = append(requests, &pb.PutRequest{Key: []byte(from), Lease: id * random.Int64N(2)})
			}
		}
		b, _ := Evaluate(ix, Env{}, append(requests, &pb.CompactionRequest{Revision: ix.Rev}))
		for range 500 {
			b.Prune([]string{key()}, ix.Rev)
		}
		history = append(history, b.Index(drivers.End{Position: ix.End.Position + int64(len(b.Entries()))}))

		earlier, now := history[random.IntN(len(history))], history[len(history)-1]
		state := liveState(earlier)
		for d := range now.KeysChangedSince(earlier) {
			assert.Equal(t, d.Before, earlier.Get(d.Key, earlier.Rev))
			if d.After == nil {
				assert.Equal(t, d.Before != nil, true)
				delete(state, d.Key)
				continue
			}
			assert.Equal(t, state[d.Key] != d.After.Main, true)
			state[d.Key] = d.After.Main
		}
		for before, after := range now.LeasesChangedSince(earlier) {
			if before != nil {
				delete(state, fmt.Sprint(before.ID))
			}
			if after != nil {
				state[fmt.Sprint(after.ID)] = after.TTL
			}
		}
		assert.Equal(t, maps.Equal(state, liveState(now)), true)
	}
}

// liveState has the revision of each key, and the TTL of each lease.
func liveState(ix *Index) map[string]int64 {
	state := map[string]int64{}
	for key, v := range ix.Scan(Everything, ix.Rev) {
		state[key] = v.Main
	}
	for l := range ix.Leases() {
		state[fmt.Sprint(l.ID)] = l.TTL
	}
	return state
}
