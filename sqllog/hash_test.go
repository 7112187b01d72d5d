package sqllog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func (s *server) hashKV(rev int64) Hash {
	s.t.Helper()
	h, err := s.HashKV(context.Background(), rev)
	if err != nil {
		s.t.Errorf("HashKV at %d: %v", rev, err)
	}
	h.Current = 0 // ignore this field: it changes with every write
	return h
}

func compact(rev int64) *pb.CompactionRequest { return &pb.CompactionRequest{Revision: rev} }

// TestHashOfCompaction: after a compaction at a revision, HashKV of that revision returns the same hash as before. This also holds for
// several compactions before one Prune, and for a compaction during a Prune.
func TestHashOfCompaction(t *testing.T) {
	s := start(t, memory.NewDatabase(), unshared)
	write := func() {
		for i := range 4 {
			s.must(put(fmt.Sprint("k", i%3), fmt.Sprint(i)))
		}
		s.must(&pb.DeleteRangeRequest{Key: []byte("k1")})
	}
	want := map[int64]Hash{}
	compacted := func(rev int64) {
		want[rev] = s.hashKV(rev)
		s.must(compact(rev))
	}
	write()
	compacted(4)
	write()
	compacted(6)
	compacted(8)
	if _, err := s.Prune(t.Context(), func(ctx context.Context) error {
		if s.Index().Compact == 8 {
			compacted(10)
		}
		return ctx.Err()
	}); err != nil {
		t.Fatal(err)
	}
	s.prune()
	write()
	for rev, h := range want {
		if got := s.hashKV(rev); got != h {
			t.Errorf("the hash at %d is %+v, and was %+v before the compaction", rev, got, h)
		}
	}
	if _, err := s.HashKV(t.Context(), 9); !errors.Is(err, mvcc.ErrCompacted) {
		t.Errorf("HashKV between two compactions: got %v, want ErrCompacted", err)
	}
	// LocalHashKV prefers a computed hash to a stored one.
	here, err := s.LocalHashKV(t.Context(), 10)
	if err != nil || here.Compact != 10 {
		t.Errorf("LocalHashKV(10) = %+v, %v, want a computed hash with Compact 10", here, err)
	}
	if here, err = s.LocalHashKV(t.Context(), 8); err != nil || here.Sum != want[8].Sum {
		t.Errorf("LocalHashKV(8) = %+v, %v, want the stored hash", here, err)
	}
}

// TestHashAfterCancelledPrune: after a cancelled Prune, the next Prune computes the hash. Only the newest hashes are kept.
func TestHashAfterCancelledPrune(t *testing.T) {
	s := start(t, memory.NewDatabase(), unshared)
	s.must(put("k", "1"))
	s.must(put("k", "2"))
	want := s.hashKV(3)
	s.must(compact(3))
	ctx, cancel := context.WithCancel(t.Context())
	if _, err := s.Prune(ctx, func(context.Context) error { cancel(); return ctx.Err() }); !errors.Is(err, context.Canceled) {
		t.Fatalf("cancelled Prune: got %v, want context.Canceled", err)
	}
	s.prune()
	if got := s.hashKV(3); got != want {
		t.Errorf("hash at revision 3 = %+v, want %+v", got, want)
	}
	for range rememberedHashes {
		s.must(put("k", "3"))
		s.must(compact(s.Index().Rev))
		s.prune()
	}
	if _, err := s.HashKV(t.Context(), 3); !errors.Is(err, mvcc.ErrCompacted) {
		t.Errorf("after %d more compactions: %v", rememberedHashes, err)
	}
}

// A compaction and a raise land within one Prune. The compaction must not get a hash that lacks the marker of an earlier raise.
func TestHashOfCompactionBeforeARaise(t *testing.T) {
	s := start(t, memory.NewDatabase(), unshared)
	s.must(&mvcc.Bump{By: 10})
	s.must(put("k", "1"))
	s.must(put("k", "2"))
	s.must(compact(s.Index().Rev))
	var want Hash
	_, err := s.Prune(t.Context(), func(context.Context) error {
		if want.Revision == 0 {
			s.must(put("k", "3"))
			want = s.hashKV(s.Index().Rev)
			s.must(compact(want.Revision))
			s.must(&mvcc.Bump{By: 10})
		}
		return nil
	})
	assert.OK(t, err)
	s.prune()
	if got, err := s.HashKV(t.Context(), want.Revision); !errors.Is(err, mvcc.ErrCompacted) && got.Sum != want.Sum {
		t.Errorf("the hash is %+v (%v), want %+v or none", got, err, want)
	}
}

// TestHashOfCompactionShared: servers on one log return the same hash, no matter which of them has pruned.
func TestHashOfCompactionShared(t *testing.T) {
	mem := memory.NewDatabase()
	a, b := start(t, mem), start(t, mem)
	for i := range 4 {
		a.must(put("k", fmt.Sprint(i)))
	}
	a.must(compact(4))
	same := func() {
		t.Helper()
		if x, y := a.hashKV(4), b.hashKV(4); x != y || x.Compact != 4 {
			t.Errorf("got hashes %+v and %+v, want equal ones with Compact 4", x, y)
		}
	}
	same()
	a.prune()
	same()
	b.prune()
	same()
}

// TestHashOfCompactionOfLargeLog: the compactions of a large log are not hashed. Retained history counts toward the size.
func TestHashOfCompactionOfLargeLog(t *testing.T) {
	for _, c := range []struct {
		retain time.Duration
		value  string
		want   int
	}{{0, "v", 2}, {0, strings.Repeat("v", 2000), 0}, {time.Hour, "v", 2}, {time.Hour, strings.Repeat("v", 100), 1}} {
		s := start(t, memory.NewDatabase(), unshared, func(o *Options) { o.Retain, o.maxHashedBytes = c.retain, 1500 })
		for range 2 {
			for range 10 {
				s.must(put("k", c.value))
			}
			s.must(compact(s.Index().Rev))
			s.prune()
		}
		if got := len(s.hashes.stored); got != c.want {
			t.Errorf("with values of %d bytes, kept for %v, %d compactions were hashed, want %d", len(c.value), c.retain, got, c.want)
		}
	}
}
