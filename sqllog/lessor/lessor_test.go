package lessor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// fakeStore evaluates each request immediately. It has an index, but no log.
type fakeStore struct {
	mu     sync.Mutex
	ix     *mvcc.Index
	lessor *Lessor
	before func(request any) error // runs before a request, and may fail or block it
	term   atomic.Uint64           // the term in which this server leads; 0 for a follower or a single server
}

func (s *fakeStore) Index() *mvcc.Index {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ix
}

func (s *fakeStore) Do(_ context.Context, request any, _ int) (any, error) {
	if s.before != nil {
		if err := s.before(request); err != nil {
			return nil, err
		}
	}
	r := s.batch(request)[0]
	return r.Response, r.Err
}

func (s *fakeStore) Linearizable(context.Context) (*mvcc.Index, error) {
	if s.before != nil {
		if err := s.before(nil); err != nil {
			return nil, err
		}
	}
	return s.Index(), nil
}

func (s *fakeStore) batch(requests ...any) []mvcc.Result {
	s.mu.Lock()
	defer s.mu.Unlock()
	b, results := mvcc.Evaluate(s.ix, mvcc.Env{Term: s.term.Load()}, requests)
	end := s.ix.End
	end.Position += int64(len(b.Entries()))
	s.ix = b.Index(end)
	if ids := b.Leases(); len(ids) > 0 {
		s.lessor.Changed(s.ix, ids)
	}
	return results
}

func begin(ix *mvcc.Index) *fakeStore {
	s := &fakeStore{ix: ix, lessor: New(Options{Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})}
	s.lessor.Attach(s)
	return s
}

// run runs the lessor for d, and reports whether lease 1 still exists.
func (s *fakeStore) run(d time.Duration) bool {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- s.lessor.Run(ctx) }()
	time.Sleep(d)
	cancel()
	<-done
	return s.ix.Lease(1) != nil
}

func TestExpiryAndRestart(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		if !s.run(60 * time.Second) {
			t.Fatal("the lease expired early")
		}
		time.Sleep(time.Hour) // the server is down
		s = begin(s.ix)
		if left, _ := s.lessor.Remaining(1); left > 46*time.Second || left < 40*time.Second {
			t.Errorf("%v left after the restart", left)
		}
		if !s.run(39*time.Second) || s.run(8*time.Second) {
			t.Error("the lease did not expire at its checkpointed deadline")
		}
	})
}

func TestRevokeIsTriedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		failures := 3
		s.before = func(request any) error {
			if _, ok := request.(*mvcc.Expire); ok && failures > 0 {
				failures--
				return errors.New("storage fails")
			}
			return nil
		}
		if s.run(20*time.Second) || failures != 0 {
			t.Error("the lease was not revoked")
		}
	})
}

// TestGrantedAgainInOneCommit: a lease gets its own deadline, even if it reuses an ID that the same commit revoked.
func TestGrantedAgainInOneCommit(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		time.Sleep(9 * time.Second)
		s.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 1, TTL: 50})
		if left, _ := s.lessor.Remaining(1); left != 50*time.Second {
			t.Errorf("the new lease has %v left", left)
		}
		if !s.run(45 * time.Second) {
			t.Error("the new lease ended with the old one")
		}
	})
}

// TestRenewalDuringCheckpoint: a running checkpoint does not overwrite an acknowledged renewal in the log.
func TestRenewalDuringCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		time.Sleep(50 * time.Second)
		hold := make(chan struct{})
		s.before = func(request any) error {
			if c, ok := request.(*mvcc.Checkpoint); ok && c.Leases[0].Remaining > 0 {
				<-hold
			}
			return nil
		}
		recorded := make(chan struct{})
		go func() { s.lessor.Stop(context.Background()); close(recorded) }()
		synctest.Wait()
		renewed := make(chan error)
		go func() { _, err := s.lessor.Renew(context.Background(), 1); renewed <- err }()
		synctest.Wait()
		select {
		case <-renewed:
			t.Error("Renew returned before the checkpoint finished")
			close(hold)
		default:
			close(hold)
			if err := <-renewed; err != nil {
				t.Error(err)
			}
		}
		<-recorded
		if left := s.ix.Lease(1).Remaining; left != 0 {
			t.Errorf("the log says that %d s are left of the renewed lease", left)
		}
	})
}

// TestGrantedAgainBeforeExpiry: a pending checkpoint or expiry does not affect a new lease with the same ID.
func TestGrantedAgainBeforeExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		again := func(any) error {
			s.before = nil
			s.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 1, TTL: 100})
			return nil
		}
		time.Sleep(5 * time.Second)
		s.before = again
		s.lessor.Stop(t.Context())
		if left := s.ix.Lease(1).Remaining; left != 0 {
			t.Errorf("the checkpoint of the old lease says that the new one has %d s left", left)
		}
		s.before = nil
		time.Sleep(100 * time.Second)
		s.before = again
		if !s.run(5 * time.Second) {
			t.Error("the new lease was revoked with the old one")
		}
	})
}

func TestFrozen(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.lessor.opts.Frozen, s.lessor.opts.Keeper = true, func() bool { return true }
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		for _, d := range []time.Duration{time.Minute, time.Hour} {
			alive := s.run(d)
			s.lessor.Stop(t.Context())
			if left, _ := s.lessor.Remaining(1); !alive || left != 100*time.Second {
				t.Errorf("after %v: alive is %v, and %v are left", d, alive, left)
			}
		}
	})
}

// A reload may include grants and revocations that Changed has never reported.
func TestReloadedMatchesTheIndex(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10}, &pb.LeaseGrantRequest{ID: 2, TTL: 30})
		time.Sleep(5 * time.Second)
		other := begin(s.ix)
		other.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 3, TTL: 20})
		s.lessor.Reloaded(other.ix)
		for id, want := range map[int64]time.Duration{1: 0, 2: 25 * time.Second, 3: 20 * time.Second} {
			if left, ok := s.lessor.Remaining(id); left != want || ok != (want > 0) {
				t.Errorf("lease %d has %v left (exists: %t), want %v", id, left, ok, want)
			}
		}
	})
}

func TestByDeadline(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 30}, &pb.LeaseGrantRequest{ID: 2, TTL: 10}, &pb.LeaseGrantRequest{ID: 3, TTL: 20})
		assert.Equal(t, fmt.Sprint(s.lessor.ByDeadline([]int64{1, 2, 3, 4})), "[2 3 1]")
	})
}

// grantMany grants the leases 1 to n.
func (s *fakeStore) grantMany(n int, ttl int64) {
	requests := make([]any, n)
	for i := range requests {
		requests[i] = &pb.LeaseGrantRequest{ID: int64(i + 1), TTL: ttl}
	}
	s.batch(requests...)
}

// One round revokes all overdue leases, up to a limit. Here the store fails, so the next round comes only after retryAfter.
func TestOverdueLeasesAreRevokedTogether(t *testing.T) {
	for overdue, want := range map[int]int64{10: 10, maxPerRound + 10: maxPerRound} {
		simtime.Test(t, func(t *testing.T) {
			s := begin(mvcc.NewIndex())
			s.grantMany(overdue, 2)
			var sent atomic.Int64
			s.before = func(any) error { sent.Add(1); return errors.New("storage fails") }
			s.run(2*time.Second + retryAfter/2)
			assert.Equal(t, sent.Load(), want)
		})
	}
}

func TestLeasesAreCheckpointedTogether(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.grantMany(maxPerRound+2, 100)
		time.Sleep(10 * time.Second)
		var sizes []int
		s.before = func(request any) error {
			sizes = append(sizes, len(request.(*mvcc.Checkpoint).Leases))
			return nil
		}
		s.lessor.Stop(t.Context())
		assert.Equal(t, fmt.Sprint(sizes), fmt.Sprint([]int{maxPerRound, 2}))
	})
}

// A lease that a client keeps alive gets no periodic checkpoint until half of its TTL is over. Stop skips a lease only if it has
// less than a second left.
func TestWhichLeasesAreCheckpointed(t *testing.T) {
	for name, c := range map[string]struct {
		renewed, stopped bool
		after            time.Duration
		want             int64 // what the log has left of 100 s; 0: no checkpoint
	}{
		"never renewed":        {after: 6 * time.Second, want: 95},
		"kept alive":           {renewed: true, after: 49 * time.Second},
		"no longer kept alive": {renewed: true, after: 51 * time.Second, want: 50},
		"a second left":        {stopped: true, after: 99 * time.Second, want: 1},
		"about to expire":      {stopped: true, after: 99*time.Second + 1},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := begin(mvcc.NewIndex())
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
			if c.renewed {
				_, err := s.lessor.Renew(t.Context(), 1)
				assert.OK(t, err)
			}
			if c.stopped {
				time.Sleep(c.after)
				s.lessor.Stop(t.Context())
			} else {
				s.run(c.after)
			}
			if got := s.ix.Lease(1).Remaining; got != c.want {
				t.Errorf("%s: the log has %d s, want %d", name, got, c.want)
			}
		})
	}
}

// The operator is warned of each write that fails. A fenced store is expected to refuse revocations.
func TestWarnings(t *testing.T) {
	const revocation, checkpoint, rest = "could not be revoked", "could not be saved", "may run on"
	broken := errors.New("storage fails")
	fence := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: mvcc.Standby{}.Fence()}
	for name, c := range map[string]struct {
		state any
		err   error
		want  []string
	}{
		"healthy":            {&mvcc.Rest{Since: 1}, nil, nil},
		"broken":             {&mvcc.Barrier{}, broken, []string{revocation, checkpoint}},
		"broken with a Rest": {&mvcc.Rest{Since: 1}, broken, []string{revocation, checkpoint, rest}},
		"fenced":             {fence, broken, []string{checkpoint}},
	} {
		simtime.Test(t, func(t *testing.T) {
			s, log := begin(mvcc.NewIndex()), new(testlog.Log)
			s.lessor.opts.Logger = log.Logger()
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 2}, &pb.LeaseGrantRequest{ID: 2, TTL: 100}, c.state)
			s.before = func(any) error { return c.err }
			s.run(3 * time.Second)
			s.lessor.Stop(t.Context())
			got := slices.DeleteFunc([]string{revocation, checkpoint, rest}, func(text string) bool { return log.Has(text) != nil })
			if !slices.Equal(got, c.want) {
				t.Errorf("%s: got the warnings %q, want %q", name, got, c.want)
			}
		})
	}
}
