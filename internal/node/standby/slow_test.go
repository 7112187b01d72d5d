package standby_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/test/bubble"
	"github.com/keelson-io/keelson/test/nodetest"
)

// The source takes writes and compacts them whenever a connection has carried a megabyte. So no download, and no page of a proof, ends
// before the source has compacted its revision.
func TestSourceCompactsFasterThanItIsRead(t *testing.T) {
	const megabyte, large = 1 << 20, 6
	bubble.Test(t, func(t *testing.T) {
		source := newServer(t).start()
		for i := range large {
			source.put(fmt.Sprint("large", i), strings.Repeat("v", megabyte))
		}
		source.put("small", "v") // the watch begins with this change, and so never carries a megabyte
		var rounds, downloads atomic.Int64
		slow := nodetest.FreeURL(t)
		forward(t, slow, source.Address(), func(before, n int) {
			if before/megabyte == (before+n)/megabyte {
				return
			}
			if before < megabyte {
				downloads.Add(1)
			}
			if err := writeAndCompact(source, rounds.Add(1)); err != nil {
				t.Error(err)
			}
		})
		standby := newServer(t).start("--standby-of=" + slow)
		standby.awaitEqual(source)
		if downloads.Load() != 1 || rounds.Load() < large {
			t.Fatalf("the copy took %d downloads, beside %d compactions; want one beside %d", downloads.Load(), rounds.Load(), large)
		}

		before := source.Data.Index().Rev
		proof := nodetest.Must[*standbypb.ProveResponse](t)(standby.Prove(standby.ctx(), &standbypb.ProveRequest{}))
		if keys := source.Data.Index().Keys(); proof.Keys != keys || proof.Revision <= before {
			t.Errorf("the proof has %d of %d keys, at revision %d; it began at %d", proof.Keys, keys, proof.Revision, before)
		}
		standby.cutover()
		if got, want := standby.stored(true), source.stored(true); got != want {
			t.Error("the owner differs from its source")
		}
	})
}

// writeAndCompact deletes the key of the round before, and writes one with a lease. It gives a watch time before it compacts.
func writeAndCompact(source *server, round int64) error {
	ctx := context.Background()
	if _, err := source.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: fmt.Append(nil, "round", round-1)}); err != nil {
		return err
	}
	if _, err := source.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: round, TTL: 3600}); err != nil {
		return err
	}
	revision, err := source.tryPut(fmt.Sprint("round", round), "v", round)
	if err != nil {
		return err
	}
	time.Sleep(100 * time.Millisecond)
	_, err = source.Compact(ctx, &pb.CompactionRequest{Revision: revision})
	return err
}
