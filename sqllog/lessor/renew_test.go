package lessor

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// expiry is a test setup: the revocation of an expired lease is blocked, and a renewal waits for that revocation.
type expiry struct {
	*fakeStore
	revoking chan error // send nil to let the revocation proceed, or an error to fail it
	renewed  chan error
	giveUp   context.CancelFunc // cancels the renewal
}

// expire lets a lease expire, blocks its revocation, and starts a renewal. This helper must run in a synctest bubble, and
// the caller must call stop.
func expire(t *testing.T) (e *expiry, stop func()) {
	e = &expiry{fakeStore: begin(mvcc.NewIndex()), revoking: make(chan error), renewed: make(chan error, 1)}
	e.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
	e.before = func(request any) error {
		if _, ok := request.(*mvcc.Expire); ok {
			return <-e.revoking
		}
		if c, ok := request.(*mvcc.Checkpoint); ok && c.Leases[0].Remaining == 0 {
			t.Error("an expired lease is renewed in the log")
		}
		return nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- e.lessor.Run(ctx) }()
	synctest.Sleep(10 * time.Second)
	renewing, giveUp := context.WithCancel(context.Background())
	e.giveUp = giveUp
	go func() {
		_, err := e.lessor.Renew(renewing, 1)
		e.renewed <- err
	}()
	return e, func() {
		giveUp()
		cancel()
		<-done
	}
}

// checkBlocked checks that the renewal has not returned.
func (e *expiry) checkBlocked(t *testing.T) {
	t.Helper()
	synctest.Wait()
	select {
	case err := <-e.renewed:
		t.Errorf("the renewal was answered while the revocation was under way: %v", err)
		e.renewed <- err
	default:
	}
}

// TestRenewalDuringExpiry: the renewal of a lease that is being revoked waits for the outcome of the revocation.
func TestRenewalDuringExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		e, stop := expire(t)
		defer stop()
		e.checkBlocked(t)
		e.revoking <- nil
		if err := <-e.renewed; !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("the renewal of a revoked lease: %v", err)
		}
		if e.Index().Lease(1) != nil {
			t.Error("the lease was not revoked")
		}
		if _, err := e.lessor.Renew(t.Context(), 1); !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("second renewal: got %v, want ErrLeaseNotFound", err)
		}
	})
}

// TestRenewalDuringFailedExpiry: a failed revocation does not revive the lease. The revocation may have been committed despite the error.
func TestRenewalDuringFailedExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		e, stop := expire(t)
		defer stop()
		for range 3 {
			e.revoking <- errors.New("storage fails")
			e.checkBlocked(t)
		}
		time.Sleep(retryAfter)
		e.checkBlocked(t)
		e.revoking <- nil
		if err := <-e.renewed; !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("the renewal of a revoked lease: %v", err)
		}
	})
}

// TestRenewalGivenUpDuringExpiry: a waiting renewal returns when its context is cancelled.
func TestRenewalGivenUpDuringExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		e, stop := expire(t)
		defer stop()
		e.checkBlocked(t)
		e.giveUp()
		if err := <-e.renewed; !errors.Is(err, context.Canceled) {
			t.Errorf("cancelled renewal: got %v, want context.Canceled", err)
		}
		e.revoking <- nil
		synctest.Wait()
		if e.Index().Lease(1) != nil {
			t.Error("the lease was not revoked")
		}
	})
}

// TestGrantedAgainDuringExpiry: a waiting renewal does not apply to a new lease with the same ID. The new lease can be renewed.
func TestGrantedAgainDuringExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		e, stop := expire(t)
		defer stop()
		e.checkBlocked(t)
		e.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 1, TTL: 50})
		if err := <-e.renewed; !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("the renewal of the old lease: %v", err)
		}
		e.revoking <- nil
		synctest.Wait()
		if ttl, err := e.lessor.Renew(t.Context(), 1); ttl != 50 || err != nil {
			t.Errorf("the renewal of the new lease: %d, %v", ttl, err)
		}
		if e.Index().Lease(1) == nil {
			t.Error("the new lease was revoked with the old one")
		}
	})
}

// checkpointed grants a lease of 100 s, checkpoints it at 50 s, and starts a renewal. The renewal's write blocks until the test sends a
// value on the channel "hold": nil to continue, or an error to fail the write.
func checkpointed(t *testing.T) (s *fakeStore, hold chan error, renewed chan error) {
	t.Helper()
	s = begin(mvcc.NewIndex())
	s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
	time.Sleep(50 * time.Second)
	s.lessor.Stop(t.Context())
	if left := s.Index().Lease(1).Remaining; left != 50 {
		t.Fatalf("the log says %d s", left)
	}
	hold, renewed = make(chan error), make(chan error, 1)
	s.before = func(request any) error {
		if c, ok := request.(*mvcc.Checkpoint); ok && c.Leases[0].Remaining == 0 {
			return <-hold
		}
		return nil
	}
	go func() {
		_, err := s.lessor.Renew(context.Background(), 1)
		renewed <- err
	}()
	synctest.Wait()
	return s, hold, renewed
}

// TestRenewalOutlastsDeadline: a lease does not expire while a renewal is being written, even if the old deadline passes. If the write
// then fails, the lease expires.
func TestRenewalOutlastsDeadline(t *testing.T) {
	for _, failure := range []error{nil, errors.New("storage fails")} {
		simtime.Test(t, func(t *testing.T) {
			s, hold, renewed := checkpointed(t)
			if !s.run(60 * time.Second) {
				t.Error("the lease expired during its renewal")
			}
			hold <- failure
			if err := <-renewed; !errors.Is(err, failure) {
				t.Errorf("the renewal: %v instead of %v", err, failure)
			}
			if alive := s.run(time.Second); alive != (failure == nil) {
				t.Errorf("alive after a renewal that ended with %v: %v", failure, alive)
			}
		})
	}
}

// TestRenewalOfEarlierLease: a pending renewal does not affect a new lease with the same ID.
func TestRenewalOfEarlierLease(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s, hold, renewed := checkpointed(t)
		s.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 1, TTL: 80},
			&mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 1, Remaining: 30}}})
		hold <- nil
		<-renewed
		if left := s.Index().Lease(1).Remaining; left != 30 {
			t.Errorf("the log says that %d s are left of the new lease", left)
		}
	})
}

// A checkpoint may time out and still reach the log. So a renewal must write the full TTL to override it. In the test, the checkpoint
// arrives just before the next request. The first renewal overrides the checkpoint, and the second renewal writes nothing.
func TestRenewalAfterLateCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		var late *mvcc.Checkpoint
		slow, asked := true, 0
		land := func() {
			if late != nil {
				s.batch(late)
				late = nil
			}
		}
		s.before = func(request any) error {
			c, ok := request.(*mvcc.Checkpoint)
			switch {
			case ok && slow:
				late = c
				return errors.New("the log took too long")
			case ok:
				asked++
				land()
			}
			return nil
		}
		s.run(61 * time.Second)
		if late == nil {
			t.Fatal("no checkpoint")
		}
		slow = false
		for range 2 {
			if _, err := s.lessor.Renew(t.Context(), 1); err != nil {
				t.Fatal(err)
			}
			land()
			// The log must show the full TTL (Remaining is 0), because a restarted server or a new leader would continue from this value.
			if left := s.Index().Lease(1).Remaining; left != 0 {
				t.Errorf("Remaining = %d s after a renewal, want 0 (the full TTL)", left)
			}
		}
		if asked != 1 {
			t.Errorf("%d renewals cleared a checkpoint, want 1", asked)
		}
	})
}

// An acknowledged renewal lasts for the full TTL, and a renewal is refused only if the lease has expired and is gone. The test renews
// at random times, including at the deadline, on a slow and unreliable store.
func TestRenewals(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) { tryRenewals(t, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func tryRenewals(t *testing.T, r *rand.Rand) {
	const ttl = 10 * time.Second
	s := begin(mvcc.NewIndex())
	faults := rand.New(rand.NewPCG(r.Uint64(), 1))
	var mu sync.Mutex
	s.before = func(any) error {
		mu.Lock()
		delay, fails := time.Duration(faults.Int64N(int64(2*time.Second))), faults.IntN(6) == 0
		mu.Unlock()
		time.Sleep(delay)
		if fails {
			return errors.New("storage fails")
		}
		return nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- s.lessor.Run(ctx) }()
	var end time.Time // the earliest expiry that the client expects
	grant := func() {
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		end = time.Now().Add(ttl)
	}
	grant()
	renewals, expiries := 0, 0
	for range 300 {
		wait := time.Duration(r.Int64N(int64(12 * time.Second)))
		if until := time.Until(end); r.IntN(3) == 0 {
			wait = max(0, until-time.Duration(r.Int64N(3)-1))
		}
		time.Sleep(wait)
		began := time.Now()
		alive := s.Index().Lease(1) != nil
		if !alive && began.Before(end) {
			t.Fatalf("the lease is gone %v before its time", end.Sub(began))
		}
		_, err := s.lessor.Renew(ctx, 1)
		switch {
		case err == nil:
			if !alive {
				t.Fatal("a lease that was gone is renewed")
			}
			renewals++
			end = began.Add(ttl)
		case errors.Is(err, mvcc.ErrLeaseNotFound):
			if s.Index().Lease(1) != nil || began.Before(end) {
				t.Fatalf("refused %v before its time", end.Sub(began))
			}
			expiries++
			grant()
		}
	}
	cancel()
	<-done
	if renewals < 20 || expiries < 20 {
		t.Errorf("only %d renewals and %d expiries", renewals, expiries)
	}
}

// TestRenewalAtDeadline: a renewal succeeds 1 ns before the deadline.
// A renewal at the deadline is too late, even if the lease is not revoked yet. It waits for the revocation, and then fails.
func TestRenewalAtDeadline(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		time.Sleep(10*time.Second - 1)
		if ttl, err := s.lessor.Renew(t.Context(), 1); ttl != 10 || err != nil {
			t.Errorf("before the deadline: %d, %v", ttl, err)
		}
		time.Sleep(10 * time.Second)
		renewed := make(chan error, 1)
		go func() {
			_, err := s.lessor.Renew(context.Background(), 1)
			renewed <- err
		}()
		synctest.Wait()
		if len(renewed) > 0 {
			t.Errorf("at the deadline: %v", <-renewed)
		}
		if s.run(time.Second) {
			t.Error("the lease was not revoked")
		}
		if err := <-renewed; !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("after the revocation: %v", err)
		}
	})
}

func TestRenewalDelaysNoOtherExpiry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 12}, &pb.LeaseGrantRequest{ID: 2, TTL: 10})
		time.Sleep(9 * time.Second)
		_, err := s.lessor.Renew(t.Context(), 2)
		assert.OK(t, err)
		if s.run(3*time.Second + 1) {
			t.Error("lease 1 has outlasted its deadline")
		}
	})
}

// A renewal that stops waiting for a checkpoint fails, and leaves the deadline as it was.
func TestRenewalGivenUpDuringCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		time.Sleep(50 * time.Second)
		s.before = func(any) error { <-t.Context().Done(); return nil }
		go s.lessor.Stop(t.Context())
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := s.lessor.Renew(ctx, 1)
		assert.Equal(t, err, context.DeadlineExceeded)
		left, _ := s.lessor.Remaining(1)
		assert.Equal(t, left, 49*time.Second)
	})
}

// A failed checkpoint cannot affect a new lease with the same ID. So a renewal of the new lease has nothing to override.
func TestRenewalAfterFailedCheckpointOfEarlierLease(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := begin(mvcc.NewIndex())
		s.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		time.Sleep(50 * time.Second)
		s.before = func(any) error {
			s.batch(&pb.LeaseRevokeRequest{ID: 1}, &pb.LeaseGrantRequest{ID: 1, TTL: 100})
			return errors.New("storage fails")
		}
		s.lessor.Stop(t.Context())
		s.before = func(any) error { return errors.New("the renewal writes to the log") }
		_, err := s.lessor.Renew(t.Context(), 1)
		assert.OK(t, err)
	})
}
