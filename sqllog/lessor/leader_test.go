package lessor

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// member is a fake Raft member. It is the leader while its term is above 0, and a follower otherwise.
type member struct {
	*fakeStore
	hook atomic.Pointer[func(request any) error]
}

// intercept sets a hook that runs before each call of Do or Linearizable. For Linearizable, the request is nil.
func (s *member) intercept(fn func(request any) error) { s.hook.Store(&fn) }

func startMember(t *testing.T) *member {
	s := &member{fakeStore: &fakeStore{ix: mvcc.NewIndex()}}
	s.lessor = New(Options{Logger: slog.New(slog.NewTextHandler(io.Discard, nil)), Leadership: func() (uint64, bool) {
		term := s.term.Load()
		return term, term > 0
	}})
	s.before = func(request any) error {
		if fn := s.hook.Load(); fn != nil {
			return (*fn)(request)
		}
		return nil
	}
	s.lessor.Attach(s)
	s.lessor.Demote()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- s.lessor.Run(ctx) }()
	t.Cleanup(func() { cancel(); <-done })
	return s
}

func (s *member) becomeLeader(term uint64) {
	s.term.Store(term)
	s.lessor.Promote(term)
}

// TestReelectedLeader: a re-elected leader drops its old deadlines, even if Demote was never called. Another leader may have renewed
// leases between the two terms.
func TestReelectedLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startMember(t)
		s.becomeLeader(5)
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		time.Sleep(4 * time.Second) // no checkpoint yet
		s.term.Store(7)             // the leader of term 6 renewed the lease
		time.Sleep(7 * time.Second)
		if s.Index().Lease(1) == nil {
			t.Fatal("the lease ended by a deadline of an earlier term")
		}
		s.lessor.Promote(7)
		time.Sleep(9 * time.Second)
		if s.Index().Lease(1) == nil {
			t.Fatal("the lease ended before its TTL was over in the new term")
		}
		time.Sleep(2 * time.Second)
		if s.Index().Lease(1) != nil {
			t.Fatal("the lease does not end")
		}
	})
}

// TestRenewalOfADeposedLeader: a former leader refuses renewals, even if Demote was not called yet and Linearizable succeeds.
func TestRenewalOfADeposedLeader(t *testing.T) {
	for _, then := range []uint64{0, 7} {
		simtime.Test(t, func(t *testing.T) {
			s := startMember(t)
			s.becomeLeader(5)
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			if ttl, err := s.lessor.Renew(t.Context(), 1); ttl != 10 || err != nil {
				t.Fatalf("Renew() = %d, %v, want 10, nil", ttl, err)
			}
			s.intercept(func(request any) error {
				if request == nil {
					s.term.Store(then) // leadership changes during Linearizable
				}
				return nil
			})
			if _, err := s.lessor.Renew(t.Context(), 1); !errors.Is(err, drivers.ErrNotLeader) {
				t.Errorf("deposed leader: got %v, want ErrNotLeader", err)
			}
			if _, err := s.lessor.Renew(t.Context(), 2); !errors.Is(err, drivers.ErrNotLeader) {
				t.Errorf("deposed leader, unknown lease: got %v, want ErrNotLeader", err)
			}
		})
	}
}

// A renewal of an expired lease waits for the revocation, but must stop waiting when the leader is deposed or stalls. Otherwise the
// renewal would block its stream, and the other leases on that stream would expire. After the error, the client can go to the next
// leader, which restarts the TTL.
func TestRenewalStopsWaitingWhenLeaderIsDeposed(t *testing.T) {
	for what, c := range map[string]struct {
		happens func(s *member, stalled chan struct{})
		want    error
	}{
		"it leads again":  {func(s *member, _ chan struct{}) { s.becomeLeader(7) }, drivers.ErrNotLeader},
		"it follows":      {func(s *member, _ chan struct{}) { s.term.Store(0); s.lessor.Demote() }, drivers.ErrNotLeader},
		"it stands still": {func(_ *member, stalled chan struct{}) { close(stalled) }, drivers.ErrNoLeader},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := startMember(t)
			stalled := make(chan struct{})
			s.lessor.opts.Stalled = func() <-chan struct{} { return stalled }
			s.becomeLeader(5)
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			s.intercept(func(request any) error {
				if _, ok := request.(*mvcc.Expire); ok {
					return drivers.ErrUncertain
				}
				return nil
			})
			time.Sleep(10 * time.Second)
			renewed := make(chan error, 1)
			go func() {
				_, err := s.lessor.Renew(t.Context(), 1)
				renewed <- err
			}()
			synctest.Wait()
			c.happens(s, stalled)
			synctest.Wait()
			select {
			case err := <-renewed:
				if !errors.Is(err, c.want) {
					t.Errorf("%s: Renew returned %v, want ErrNoLeader after a stall, and otherwise ErrNotLeader", what, err)
				}
			default:
				t.Fatalf("%s: the renewal waits for a lease that this server does not count any more", what)
			}
		})
	}
}

// TestRequestsOfEarlierTerm: expiries and checkpoints of an earlier term have no effect. The client may have renewed the lease since, and
// a renewal usually leaves no entry in the log.
func TestRequestsOfEarlierTerm(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startMember(t)
		s.becomeLeader(5)
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100}, &pb.LeaseGrantRequest{ID: 2, TTL: 4})
		held, late := make(chan struct{}), atomic.Int32{}
		s.intercept(func(request any) error {
			switch request.(type) {
			case *mvcc.Checkpoint, *mvcc.Expire:
				late.Add(1)
				<-held
			}
			return nil
		})
		synctest.Sleep(4 * time.Second)
		go s.lessor.Stop(t.Context()) // Stop sends a checkpoint of lease 1
		synctest.Wait()
		if n := late.Load(); n != 2 {
			t.Fatalf("got %d blocked requests, want 2", n)
		}
		s.becomeLeader(7) // another server was the leader of term 6
		s.intercept(func(any) error { return nil })
		if _, err := s.lessor.Renew(t.Context(), 2); err != nil {
			t.Fatal(err)
		}
		close(held)
		synctest.Wait()
		if l := s.Index().Lease(1); l.Remaining != 0 {
			t.Errorf("Remaining = %d s from a checkpoint of an earlier term, want 0", l.Remaining)
		}
		if s.Index().Lease(2) == nil {
			t.Fatal("an earlier leader's expiry ended a lease that was renewed")
		}
		time.Sleep(5 * time.Second)
		if s.Index().Lease(2) != nil {
			t.Error("the lease does not end")
		}
	})
}

// TestDeposedDuringCheckpoint: the store ignores the checkpoint without an error, so the lease still seems to need one.
func TestDeposedDuringCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startMember(t)
		s.becomeLeader(5)
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 600})
		var sent atomic.Int32
		s.intercept(func(request any) error {
			s.term.Store(0)
			if sent.Add(1) > 100 {
				return drivers.ErrNotLeader // it ends a loop
			}
			return nil
		})
		time.Sleep(5 * time.Minute)
		if n := sent.Load(); n != 1 {
			t.Errorf("the deposed leader sent %d checkpoints, want 1", n)
		}
	})
}

// A repeated Promote extends no lease. After Demote, Promote restarts the countdown even in the same term.
func TestPromoteInTheSameTerm(t *testing.T) {
	for demoted, want := range map[bool]time.Duration{false: 6 * time.Second, true: 10 * time.Second} {
		simtime.Test(t, func(t *testing.T) {
			s := startMember(t)
			s.becomeLeader(5)
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			time.Sleep(4 * time.Second) // no checkpoint yet
			if demoted {
				s.lessor.Demote()
			}
			s.lessor.Promote(5)
			left, _ := s.lessor.Remaining(1)
			assert.Equal(t, left, want)
			assert.Equal(t, s.lessor.Counting(), true)
		})
	}
}

// A leader answers a renewal only after it has confirmed that it still leads. That holds for an unknown lease too.
func TestRenewalNeedsAQuorum(t *testing.T) {
	for _, c := range []struct {
		id           int64
		quorum, want error
	}{
		{1, nil, nil},
		{2, nil, mvcc.ErrLeaseNotFound},
		{1, drivers.ErrNoLeader, drivers.ErrNoLeader},
		{2, drivers.ErrNoLeader, drivers.ErrNoLeader},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := startMember(t)
			s.becomeLeader(5)
			s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			s.intercept(func(any) error { return c.quorum })
			if _, err := s.lessor.Renew(t.Context(), c.id); !errors.Is(err, c.want) {
				t.Errorf("lease %d: got %v, want %v", c.id, err, c.want)
			}
		})
	}
}
