package lessor

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// databaseClock differs from the servers' clock.
func databaseClock() (time.Time, error) { return time.Now().Add(-5 * time.Hour), nil }

// granted returns a running server. Lease 1 has 10 s and a key, and lease 2 has 1000 s.
func granted(t *testing.T) *sharedServer {
	s := new(sharedLog).join(t, true).start()
	s.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
	s.must(&pb.LeaseGrantRequest{ID: 2, TTL: 1000})
	s.must(&pb.PutRequest{Key: []byte("k"), Lease: 1})
	return s
}

func (s *sharedServer) rest() {
	s.t.Helper()
	s.kill()
	if err := s.Rest(s.t.Context(), databaseClock); err != nil {
		s.t.Fatal(err)
	}
}

func (s *sharedServer) woken() *sharedServer {
	s.t.Helper()
	if err := s.Wake(s.t.Context(), databaseClock); err != nil {
		s.t.Fatal(err)
	}
	return s
}

// has checks that a lease has at least the given time left, and at most slack more.
func (s *sharedServer) has(id int64, want, slack time.Duration) {
	s.t.Helper()
	if left, ok := s.Remaining(id); !ok || left < want || left > want+slack {
		s.t.Errorf("lease %d has %v left (exists: %t), want %v", id, left, ok, want)
	}
}

func TestLeasesRunOnDuringRest(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		time.Sleep(3 * time.Second)
		s.rest()
		time.Sleep(97 * time.Second)
		s = s.log.join(t, false).woken() // a dead server may still count as the keeper
		if ix := s.Index(); s.alive() || ix.Get("k", ix.Rev) != nil {
			t.Error("a lease or its key has outlasted the rest")
		}
		s.has(2, 900*time.Second, 5*time.Millisecond)

		time.Sleep(time.Hour) // the server was killed
		s.log.join(t, true).woken().has(2, 900*time.Second, time.Second)
	})
}

func TestShortRestsAddUp(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		for range 30 {
			time.Sleep(100 * time.Millisecond)
			s.rest()
			time.Sleep(200 * time.Millisecond)
			s = s.log.join(t, true).woken().start()
		}
		s.has(1, time.Second, 100*time.Millisecond)
	})
}

func TestMoreLeasesThanRestLists(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		for id := range int64(maxExact + 5) {
			s.must(&pb.LeaseGrantRequest{ID: 10 + id, TTL: 50})
		}
		time.Sleep(1500 * time.Millisecond)
		s.rest()
		time.Sleep(98500 * time.Millisecond)
		s = s.log.join(t, true).woken()
		if s.has(2, 900*time.Second, time.Second); s.count() != 1 {
			t.Errorf("%d leases are left, want 1", s.count())
		}
	})
}

// The last server to stop decides whether the time counts. It also learns the deadlines from the one that has stopped before.
func TestRestBesideRunningServer(t *testing.T) {
	for how, want := range map[string]time.Duration{"killed": 960 * time.Second, "rests": 860 * time.Second, "rests at once": 860 * time.Second} {
		simtime.Test(t, func(t *testing.T) {
			a := granted(t)
			time.Sleep(40 * time.Second)
			b := a.log.join(t, false).woken().start()
			if how == "rests at once" {
				b.kill()
			}
			a.rest()
			synctest.Wait()
			if b.kill(); how != "killed" {
				b.rest()
			}
			time.Sleep(100 * time.Second)
			a.log.join(t, true).woken().has(2, want, 5*time.Millisecond)
		})
	}
}

// A Rest that arrives late replaces no newer one, and does not charge a lease that was renewed meanwhile.
func TestLateRest(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := granted(t)
		time.Sleep(8 * time.Second)
		b := a.log.join(t, false).woken().start()
		a.intercept(func(request any) error {
			if _, ok := request.(*mvcc.Rest); ok {
				b.must(&mvcc.Renew{ID: 1})
				b.rest()
			}
			return nil
		})
		a.rest()
		time.Sleep(5 * time.Second)
		a.log.join(t, true).woken().has(1, 5*time.Second, 5*time.Millisecond)
	})
}

// A second server wakes before each write of the first, or after that write has failed. No lease is charged twice.
func TestWakingAtOnce(t *testing.T) {
	for _, crash := range []error{nil, errors.New("killed")} {
		for step := range 3 { // the expiry, the checkpoint, the end of the rest
			simtime.Test(t, func(t *testing.T) {
				s := granted(t)
				s.rest()
				time.Sleep(100 * time.Second)
				a, b := s.log.join(t, true), s.log.join(t, false)
				writes := 0
				a.intercept(func(any) error {
					if writes++; writes != step+1 {
						return nil
					}
					b.woken()
					return crash
				})
				if err := a.Wake(t.Context(), databaseClock); !errors.Is(err, crash) || writes <= step {
					t.Fatalf("Wake returned %v after %d writes", err, writes)
				}
				for _, s := range []*sharedServer{a, b, s.log.join(t, false).woken()} {
					if s.has(2, 900*time.Second, time.Second); s.alive() || s.Index().Rest() != nil {
						t.Errorf("step %d: the short lease or the Rest is still there", step)
					}
				}
			})
		}
	}
}

func TestClockIsSetDuringRest(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		s.kill()
		if err := s.Rest(t.Context(), func() (time.Time, error) { return time.Unix(300, 0), nil }); err != nil {
			t.Fatal(err)
		}
		s.log.join(t, true).woken().has(2, 1000*time.Second, time.Second)
	})
}

// A running server keeps trying to remove a Rest.
func TestRemovalOfRestIsTriedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := granted(t)
		a.silent(retryAfter / 2)
		a.log.join(t, false).start().rest()
		synctest.Wait()
		assert.Equal(t, a.Index().Rest() != nil, true)
		time.Sleep(retryAfter + 1)
		assert.Equal(t, a.Index().Rest(), nil)
	})
}

// unreported commits a request that the index shows, but that Changed has not reported yet. The server must not be running.
func (s *sharedServer) unreported(request any) {
	s.t.Helper()
	lessor := s.Lessor
	s.Lessor = New(Options{}) // takes the call of Changed
	s.must(request)
	s.Lessor = lessor
}

// The index is ahead of the lessor for a moment. A renewal from that moment counts in full.
func TestUnreportedRenewalBeforeRest(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		time.Sleep(500 * time.Millisecond)
		s.kill()
		s.unreported(&mvcc.Renew{ID: 1})
		s.unreported(&pb.LeaseRevokeRequest{ID: 2})
		s.rest()
		time.Sleep(4 * time.Second)
		s.log.join(t, true).woken().has(1, 6*time.Second, 5*time.Millisecond)
	})
}

func TestUnreportedRenewalBeforeWake(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := granted(t)
		s.rest()
		time.Sleep(500 * time.Millisecond)
		s = s.log.join(t, true)
		s.unreported(&mvcc.Renew{ID: 1})
		s.woken().has(1, 10*time.Second, 0)
	})
}
