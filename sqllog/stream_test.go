package sqllog

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestStreamDoesNotBlockPrune: a blocked RangeStream does not delay Prune. The compaction ends the stream.
func TestStreamDoesNotBlockPrune(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase())
		for i := range 100 {
			s.must(put(fmt.Sprintf("k%02d", i), "old"))
		}
		chunks := 0
		err := s.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}, 100, func(*pb.RangeResponse) error {
			if chunks++; chunks > 1 {
				return nil
			}
			for i := range 100 {
				s.must(put(fmt.Sprintf("k%02d", i), "new"))
			}
			s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
			begun := time.Now() // the synctest clock advances only when all goroutines are blocked
			removed, err := s.Prune(t.Context(), func(ctx context.Context) error { return ctx.Err() })
			if err != nil || removed < 100 {
				t.Errorf("Prune during a blocked stream = %d, %v, want 100, nil", removed, err)
			}
			if waited := time.Since(begun); waited > 0 {
				t.Errorf("pruning waits %s for a stream that is not read", waited)
			}
			return nil
		})
		if !errors.Is(err, mvcc.ErrCompacted) || chunks != 1 {
			t.Errorf("a stream that was compacted away ends with %v after %d chunks", err, chunks)
		}
		s.stop()
	})
}
