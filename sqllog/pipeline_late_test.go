package sqllog

import (
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
)

// The time of a flight counts from its launch, even if others land meanwhile.
func TestSlowLandingsTimeOut(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		first, second, third := s.fly(put("k", "a")), s.fly(put("k", "b")), s.fly(put("k", "c"))
		elapse(s.opts.Timeout - time.Second)
		first.complete()
		first.want(nil)
		elapse(time.Second)
		third.want(ErrTimeout)
		second.complete()
		if err := s.Failure(); !errors.Is(err, ErrTimeout) {
			t.Errorf("Failure() = %v, want ErrTimeout", err)
		}
		third.complete()
		if err := s.Failure(); err != nil {
			t.Errorf("Failure() = %v, want nil", err)
		}
	})
}

// The store recovers with its last append, even if a flight without entries follows.
func TestRecoveryBeforeEmptyFlight(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		write := s.fly(put("k", "a"))
		refused := s.ask(&pb.LeaseRevokeRequest{ID: 7})
		elapse(s.opts.Timeout)
		refused.want(ErrTimeout)
		write.complete()
		if err := s.Failure(); err != nil {
			t.Errorf("Failure() = %v, want nil", err)
		}
	})
}

// A failed flight keeps its timeout when a later flight lands.
func TestFailedFlightKeepsTimeout(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		first, retry := make(chan struct{}), make(chan struct{})
		defer close(retry)
		s.log.Inject(memory.OpReadIndex, memory.Fault{Hold: first, Err: errors.New("no connection")})
		refused := s.ask(&pb.LeaseRevokeRequest{ID: 7})
		write := s.fly(put("k", "a"))
		elapse(s.opts.Timeout - time.Second)
		close(first)
		refused.wantWaiting()
		s.log.Inject(memory.OpReadIndex, memory.Fault{Hold: retry})
		write.complete()
		write.want(nil)
		elapse(time.Second)
		refused.want(ErrTimeout)
	})
}

// A landing does not make the store look well while it refuses all writes.
func TestLandingBeforeHangingFlight(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		answered := make(chan struct{})
		defer close(answered)
		write := s.fly(put("k", "a"))
		s.log.Inject(memory.OpReadIndex, memory.Fault{Hold: answered})
		s.ask(&pb.LeaseRevokeRequest{ID: 7})
		elapse(s.opts.Timeout)
		write.complete()
		if err := s.Failure(); !errors.Is(err, ErrTimeout) {
			t.Errorf("Failure() = %v, want ErrTimeout", err)
		}
	})
}
