package sqllog

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// follow runs Follow until stop is called.
func (s *server) follow() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- s.Follow(ctx) }()
	return func() {
		cancel()
		if err := <-done; err != nil {
			s.t.Errorf("follow: %v", err)
		}
	}
}

// TestFollow: the entries of other servers are published as soon as the log signals them, without any request.
func TestFollow(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		var leases atomic.Int64
		s := start(t, mem, on(Committed, func(u Update) { leases.Add(int64(len(u.Leases))) }))
		defer s.follow()()
		for i := range 20 {
			synctest.Wait()
			if i%3 == 0 {
				s.must(put("own", "x"))
			}
			foreign(t, mem, put("k", fmt.Sprint(i)), &pb.LeaseGrantRequest{ID: int64(i + 1), TTL: 10})
			if i%2 == 0 {
				foreign(t, mem, put("j", fmt.Sprint(i)))
			}
			synctest.Wait()
			if ix := s.Index(); ix.End != mem.Bounds().End || leases.Load() != int64(i+1) {
				t.Fatalf("the index ends at %v, the log at %v; %d leases were published", ix.End, mem.Bounds().End, leases.Load())
			}
			s.checkPublished()
		}
		s.stop()
	})
}

// TestFollowFails: Follow retries after an error, with a pause.
func TestFollowFails(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem, r := memory.NewDatabase(), new(hookedLog)
		s := start(t, mem, hook(r))
		defer s.follow()()
		for range 60 {
			s.log.Inject(memory.OpReadIndex, memory.Fault{Err: errors.New("no answer")})
		}
		s.log.Inject(memory.OpFollow, memory.Fault{Err: errors.New("no answer")})
		foreign(t, mem, put("k", "v"))
		time.Sleep(30 * time.Second)
		if s.Index().Rev != 1 || s.Failure() == nil {
			t.Errorf("got revision %d and Failure() = %v, want 1 and an error", s.Index().Rev, s.Failure())
		}
		time.Sleep(50 * time.Second)
		if s.Index().Rev != 2 {
			t.Errorf("got revision %d, want 2", s.Index().Rev)
		}
		if n := r.readIndexCalls.Load(); n > 100 {
			t.Errorf("%d ReadIndex calls in 80 seconds, want at most 100", n)
		}
		s.checkPublished()
		// Follow must not spin after the log has diverged.
		if err := mem.Rewind(0); err != nil {
			t.Fatal(err)
		}
		foreign(t, mem, put("j", "w"))
		before := r.moves.Load() + r.readIndexCalls.Load()
		time.Sleep(time.Minute)
		if n := r.moves.Load() + r.readIndexCalls.Load() - before; n > 150 || !errors.Is(s.Failure(), drivers.ErrDiverged) {
			t.Errorf("%d calls in a minute, failure %v", n, s.Failure())
		}
		s.stop()
	})
}

// An append may succeed although it returns ErrUncertain. Follow must publish the events of that append as soon as the log answers
// again, without waiting for another request.
func TestFollowPublishesUncertainAppend(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		s := start(t, mem)
		defer s.follow()()
		s.must(put("k", "old"))
		s.log.Inject(memory.OpAppend, memory.Fault{Apply: true, Err: drivers.ErrUncertain})
		for range 3 {
			s.log.Inject(memory.OpReadIndex, memory.Fault{Err: errors.New("no answer")})
		}
		if _, err := s.do(put("k", "new")); !errors.Is(err, drivers.ErrUncertain) {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		if s.Index().End != mem.Bounds().End || s.Index().Rev != 3 {
			t.Errorf("revision %d, the index ends at %v, the log at %v", s.Index().Rev, s.Index().End, mem.Bounds().End)
		}
		s.checkPublished()
		s.stop()
	})
}

// An outdated result of ReadIndex must not make the store conclude that the log has lost entries. In the test, the server appends
// while ReadIndex is running. The linearizable read that called ReadIndex must see those appends.
func TestReadIndexOvertaken(t *testing.T) {
	for _, n := range []int{1, 5} {
		mem, r := memory.NewDatabase(), new(hookedLog)
		s := start(t, mem, hook(r))
		s.must(put("k", "0"))
		r.readIndex = func(ctx context.Context) (drivers.Bounds, error) {
			r.readIndex = nil
			bounds, err := r.Shared.ReadIndex(ctx)
			for i := range n {
				s.must(put("k", fmt.Sprint(i+1)))
			}
			return bounds, err
		}
		ix, err := s.Linearizable(t.Context())
		if err != nil || ix.Rev != int64(n+2) {
			t.Errorf("Linearizable() = %v, %v, want an index with all appends and no error", ix, err)
		}
		if got := s.get("k"); got != fmt.Sprint(n) || s.Failure() != nil {
			t.Errorf("k is %q, failure %v", got, s.Failure())
		}
	}
}

// TestStaleReadIndexIsRechecked: if ReadIndex returns an old end, the store asks again before it concludes that the log lost entries.
func TestStaleReadIndexIsRechecked(t *testing.T) {
	mem, r := memory.NewDatabase(), new(hookedLog)
	s := start(t, mem, hook(r))
	s.must(put("k", "0"))
	old := mem.Bounds()
	s.must(put("k", "1"))
	r.readIndex = func(context.Context) (drivers.Bounds, error) {
		r.readIndex = nil
		return old, nil
	}
	if got := s.get("k"); got != "1" || s.Failure() != nil {
		t.Errorf("k is %q, failure %v", got, s.Failure())
	}
}

// TestForeignWriteIsRead: every kind of linearizable read sees the writes that another server has acknowledged.
func TestForeignWriteIsRead(t *testing.T) {
	mem := memory.NewDatabase()
	a, b := start(t, mem), start(t, mem)
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}}}
	for i := range 50 {
		want := fmt.Sprint(i)
		a.must(put("k", want))
		var got string
		var err error
		switch i % 5 {
		case 0:
			got = b.get("k")
		case 1:
			var resp *pb.TxnResponse
			if resp, err = b.ReadTxn(t.Context(), txn); err == nil {
				got = string(resp.Responses[0].GetResponseRange().Kvs[0].Value)
			}
		case 2:
			err = b.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k")}, 100, func(resp *pb.RangeResponse) error {
				got = string(resp.Kvs[0].Value)
				return nil
			})
		case 3:
			var sum, other Hash
			if sum, err = b.HashKV(t.Context(), 0); err == nil {
				other, err = a.HashKV(t.Context(), 0)
			}
			if got = want; sum != other {
				t.Errorf("got hashes %v and %v, want them equal", sum, other)
			}
		case 4:
			// A failed compare must see the current state too.
			resp := b.must(create("k", "again")).(*pb.TxnResponse)
			got = string(resp.Responses[0].GetResponseRange().Kvs[0].Value)
		}
		if err != nil || got != want {
			t.Fatalf("round %d: got %q, %v, want the round's number and no error", i, got, err)
		}
	}
	b.checkPublished()
}
