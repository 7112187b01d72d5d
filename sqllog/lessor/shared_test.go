package lessor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// sharedLog is a log that several servers append to. A server sees new entries at once, unless it is lagging.
type sharedLog struct {
	mu      sync.Mutex
	entries []drivers.Entry
	servers []*sharedServer
	revokes atomic.Int64
}

// sharedServer is a server on a sharedLog.
type sharedServer struct {
	*Lessor
	t       *testing.T
	log     *sharedLog
	ix      *mvcc.Index
	keeper  atomic.Bool
	lagging atomic.Bool // if set, the server sees new entries only in Do and Linearizable
	before  atomic.Pointer[func(request any) error]
	kill    func()
}

func (l *sharedLog) join(t *testing.T, keeper bool) *sharedServer {
	s := &sharedServer{t: t, log: l, ix: mvcc.NewIndex()}
	s.keeper.Store(keeper)
	s.Lessor = New(Options{Logger: slog.New(slog.DiscardHandler), Keeper: s.keeper.Load})
	l.mu.Lock()
	b := mvcc.NewIndex().Edit(false)
	if err := b.Load(l.entries); err != nil {
		t.Fatal(err)
	}
	s.ix = b.Index(drivers.End{Position: int64(len(l.entries))})
	l.servers = append(l.servers, s)
	l.mu.Unlock()
	s.Attach(s)
	return s
}

func (s *sharedServer) start() *sharedServer {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { _ = s.Run(ctx); close(done) }()
	s.kill = func() { cancel(); <-done }
	s.t.Cleanup(s.kill)
	return s
}

// catchUp applies all new entries in one step. The caller must hold the log's mu.
func (s *sharedServer) catchUp() {
	if s.ix.End.Position == int64(len(s.log.entries)) {
		return
	}
	b := s.ix.Edit(true)
	if err := b.Load(s.log.entries[s.ix.End.Position:]); err != nil {
		s.t.Error(err)
	}
	s.ix = b.Index(drivers.End{Position: int64(len(s.log.entries))})
	s.Changed(s.ix, b.Leases())
}

func (s *sharedServer) Index() *mvcc.Index {
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	return s.ix
}

func (s *sharedServer) allowed(request any) error {
	if fn := s.before.Load(); fn != nil {
		return (*fn)(request)
	}
	return nil
}

// intercept sets a hook that runs before each call of Do or Linearizable. For Linearizable, the request is nil. A nil fn removes the
// hook.
func (s *sharedServer) intercept(fn func(request any) error) {
	if fn == nil {
		s.before.Store(nil)
		return
	}
	s.before.Store(&fn)
}

func (s *sharedServer) Linearizable(context.Context) (*mvcc.Index, error) {
	if err := s.allowed(nil); err != nil {
		return nil, err
	}
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	s.catchUp()
	return s.ix, nil
}

func (s *sharedServer) Do(_ context.Context, request any, _ int) (any, error) {
	if err := s.allowed(request); err != nil {
		return nil, err
	}
	l := s.log
	l.mu.Lock()
	defer l.mu.Unlock()
	s.catchUp()
	b, results := mvcc.Evaluate(s.ix, mvcc.Env{}, []any{request})
	l.entries = append(l.entries, b.Entries()...)
	if _, ok := request.(*mvcc.Expire); ok && results[0].Err == nil {
		l.revokes.Add(1)
	}
	for _, other := range l.servers {
		if other == s || !other.lagging.Load() {
			other.catchUp()
		}
	}
	return results[0].Response, results[0].Err
}

func (s *sharedServer) must(request any) {
	s.t.Helper()
	if _, err := s.Do(context.Background(), request, 0); err != nil {
		s.t.Fatalf("request %v failed: %v", request, err)
	}
}

func (s *sharedServer) alive() bool { return s.Index().Lease(1) != nil }

// lasts waits for the revocation of lease 1, and checks that the waiting time is between the two limits.
func (s *sharedServer) lasts(least, most time.Duration) {
	s.t.Helper()
	begun := time.Now()
	for s.alive() && time.Since(begun) <= most {
		time.Sleep(10 * time.Millisecond)
	}
	if took := time.Since(begun); took < least || took > most {
		s.t.Errorf("the lease lasts %v, want %v to %v", took, least, most)
	}
}

// TestRenewalCountsOnAll: a renewal on one server applies on all servers. The keeper (see Options.Keeper) revokes
// the lease once, on time.
func TestRenewalCountsOnAll(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		keeper, b, c := l.join(t, true).start(), l.join(t, false).start(), l.join(t, false).start()
		keeper.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		for range 10 {
			time.Sleep(9 * time.Second)
			if ttl, err := b.Renew(t.Context(), 1); ttl != 10 || err != nil {
				t.Fatalf("Renew() = %d, %v, want 10, nil", ttl, err)
			}
			for _, s := range []*sharedServer{keeper, b, c} {
				if left, ok := s.Remaining(1); left != 10*time.Second || !ok {
					t.Errorf("Remaining() = %v, %v, want 10s, true", left, ok)
				}
			}
		}
		c.lasts(10*time.Second, 10*time.Second+nonKeeperDelay/2)
		time.Sleep(time.Minute)
		if l.revokes.Load() != 1 {
			t.Errorf("got %d revocations, want 1", l.revokes.Load())
		}
		if _, err := c.Renew(t.Context(), 1); !errors.Is(err, mvcc.ErrLeaseNotFound) {
			t.Errorf("a renewal afterwards: %v", err)
		}
	})
}

// TestGrantedElsewhere: all servers count down a lease, including a server that starts after the grant.
func TestGrantedElsewhere(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true).start(), l.join(t, false).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 20})
		time.Sleep(5 * time.Second)
		if left, ok := b.Remaining(1); left != 15*time.Second || !ok {
			t.Errorf("Remaining() = %v, %v, want 15s, true", left, ok)
		}
		c := l.join(t, false).start()
		a.kill()
		b.lasts(15*time.Second, 15*time.Second+nonKeeperDelay+time.Second/2)
		if c.alive() {
			t.Error("the lease still exists on the new server")
		}
	})
}

// TestKeeperDead: normally one server, the keeper, revokes expired leases. If the keeper is dead, the other servers revoke each lease a
// moment after its deadline, and only once.
func TestKeeperDead(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true).start(), l.join(t, false).start()
		l.join(t, false).start()
		for id := range int64(50) {
			a.must(&pb.LeaseGrantRequest{ID: id + 1, TTL: 30})
		}
		time.Sleep(20 * time.Second)
		a.kill()
		b.lasts(10*time.Second+nonKeeperDelay, 10*time.Second+nonKeeperDelay+time.Second/2)
		time.Sleep(time.Minute)
		if l.revokes.Load() != 50 {
			t.Errorf("got %d revocations, want 50", l.revokes.Load())
		}
	})
}

// TestRenewalAndExpiry: one server renews a lease while another server expires it. The request that reaches the log second is refused.
func TestRenewalAndExpiry(t *testing.T) {
	for _, first := range []string{"renewal", "expiry"} {
		simtime.Test(t, func(t *testing.T) {
			l := new(sharedLog)
			a, b := l.join(t, true), l.join(t, false)
			a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			a.lagging.Store(true)
			hold, held := make(chan struct{}), make(chan struct{})
			a.intercept(func(request any) error {
				if _, ok := request.(*mvcc.Expire); ok {
					close(held)
					a.intercept(nil)
					<-hold
				}
				return nil
			})
			a.start()
			time.Sleep(10 * time.Second)
			<-held
			if first == "expiry" {
				close(hold)
				synctest.Wait()
			}
			_, err := b.Renew(t.Context(), 1)
			if first == "expiry" {
				if !errors.Is(err, mvcc.ErrLeaseNotFound) || b.alive() {
					t.Errorf("an expired lease is renewed: %v", err)
				}
				return
			}
			if close(hold); err != nil {
				t.Error(err)
			}
			b.lasts(10*time.Second, 10*time.Second+nonKeeperDelay)
			if l.revokes.Load() != 1 {
				t.Errorf("got %d revocations, want 1", l.revokes.Load())
			}
		})
	}
}

// TestRegrantElsewhere: a pending expiry or checkpoint does not affect a new lease with the same ID.
func TestRegrantElsewhere(t *testing.T) {
	for _, way := range []string{"expiry", "checkpoint"} {
		simtime.Test(t, func(t *testing.T) {
			l := new(sharedLog)
			a, b := l.join(t, true), l.join(t, false)
			a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			a.lagging.Store(true)
			var regranted atomic.Pointer[time.Time]
			a.intercept(func(request any) error {
				_, expiry := request.(*mvcc.Expire)
				_, checkpoint := request.(*mvcc.Checkpoint)
				if expiry && way == "expiry" || checkpoint && way == "checkpoint" {
					a.intercept(nil)
					b.must(&pb.LeaseRevokeRequest{ID: 1})
					b.must(&pb.LeaseGrantRequest{ID: 1, TTL: 60})
					now := time.Now()
					regranted.Store(&now)
				}
				return nil
			})
			a.start()
			for deadline := time.Now().Add(time.Hour); regranted.Load() == nil; {
				if time.Now().After(deadline) {
					t.Fatal("the lease was not granted again")
				}
				time.Sleep(time.Second)
			}
			if synctest.Wait(); !b.alive() || l.revokes.Load() != 0 || b.Index().Lease(1).Remaining != 0 {
				t.Fatalf("the new lease was touched by %s", way)
			}
			b.lasts(60*time.Second-time.Since(*regranted.Load()), 61*time.Second)
		})
	}
}

// TestRenewalAndCheckpoint: the keeper's checkpoint does not undo a renewal that the keeper has not seen.
func TestRenewalAndCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true), l.join(t, false)
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		time.Sleep(60 * time.Second)
		a.lagging.Store(true)
		if _, err := b.Renew(t.Context(), 1); err != nil {
			t.Error(err)
		}
		a.Lessor.Stop(t.Context())
		if left := b.Index().Lease(1).Remaining; left != 0 {
			t.Errorf("the log says that %d seconds are left", left)
		}
		c := l.join(t, false)
		if left, _ := c.Remaining(1); left != 100*time.Second {
			t.Errorf("%v left on a new server", left)
		}
	})
}

// TestRenewalBeforeCheckpoint: a lagging server may apply a renewal and a later checkpoint in one step. The server must still notice the
// renewal, and move the lease's deadline.
func TestRenewalBeforeCheckpoint(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true), l.join(t, false).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 20})
		time.Sleep(17 * time.Second)
		// Server b lags while the keeper renews the lease and then writes its last checkpoint.
		b.lagging.Store(true)
		hold := make(chan struct{})
		b.intercept(func(any) error { <-hold; return nil })
		if _, err := a.Renew(t.Context(), 1); err != nil {
			t.Error(err)
		}
		time.Sleep(1500 * time.Millisecond)
		a.Lessor.Stop(t.Context())
		if a.Index().Lease(1).Remaining == 0 {
			t.Error("the keeper recorded nothing")
		}
		close(hold)
		b.lasts(18*time.Second, 23*time.Second)
	})
}

// TestOnlyKeeperWritesCheckpoints: only the keeper writes checkpoints. After all servers restart, leases continue from the checkpoint.
func TestOnlyKeeperWritesCheckpoints(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true).start(), l.join(t, false).start()
		b.intercept(func(request any) error {
			if _, ok := request.(*mvcc.Checkpoint); ok {
				t.Error("a non-keeper wrote a checkpoint")
			}
			return nil
		})
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 100})
		time.Sleep(60 * time.Second)
		b.kill()
		b.Lessor.Stop(t.Context())
		a.kill()
		a.Lessor.Stop(t.Context())
		time.Sleep(time.Hour)
		l.servers = nil
		c := l.join(t, false).start()
		c.lasts(40*time.Second, 42*time.Second)
	})
}

// silent makes all of this server's calls to the log fail for the duration d.
func (s *sharedServer) silent(d time.Duration) {
	until := time.Now().Add(d)
	s.intercept(func(any) error {
		if time.Now().Before(until) {
			return errors.New("no answer")
		}
		return nil
	})
}

// TestOutageExtendsLeases: clients cannot renew during an outage of the log, so leases are extended by the whole outage.
func TestOutageExtendsLeases(t *testing.T) {
	for _, silence := range []time.Duration{5 * time.Second, 30 * time.Second, time.Hour} {
		for _, begins := range []time.Duration{2 * time.Second, 9*time.Second + 990*time.Millisecond} {
			simtime.Test(t, func(t *testing.T) {
				l := new(sharedLog)
				a, b := l.join(t, true).start(), l.join(t, false).start()
				a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
				time.Sleep(begins)
				a.silent(silence)
				b.silent(silence)
				a.lasts(10*time.Second-begins+silence, 10*time.Second-begins+silence+2*pingEvery+nonKeeperDelay)
			})
		}
	}
}

// A read-only database answers, but takes no renewal. When it is writable again, the clients get their whole TTL to renew.
func TestReadOnlyLogKeepsLeases(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true).start(), l.join(t, false).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		until := time.Now().Add(time.Minute)
		for _, s := range []*sharedServer{a, b} {
			s.intercept(func(request any) error {
				if request != nil && time.Now().Before(until) {
					return drivers.ErrReadOnly
				}
				return nil
			})
		}
		a.lasts(70*time.Second, 70*time.Second+2*retryAfter)
	})
}

// TestHangingPingIsOutage: the lessor pings the log periodically. The time during which a ping hangs counts as an outage.
func TestHangingPingIsOutage(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a := l.join(t, true).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		time.Sleep(5*time.Second + pingEvery/2)
		until := time.Now().Add(30 * time.Second)
		a.intercept(func(any) error { time.Sleep(time.Until(until)); return nil })
		a.lasts(34*time.Second, 37*time.Second)
	})
}

// TestOutageOfOneServer: a server that cannot reach the log extends only its own deadlines.
// The other servers expire and renew leases as usual.
func TestOutageOfOneServer(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := new(sharedLog)
		a, b := l.join(t, true).start(), l.join(t, false).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		a.must(&pb.LeaseGrantRequest{ID: 2, TTL: 10})
		time.Sleep(5 * time.Second)
		a.lagging.Store(true)
		a.silent(time.Minute)
		if _, err := b.Renew(t.Context(), 2); err != nil {
			t.Error(err)
		}
		b.lasts(5*time.Second, 5*time.Second+2*nonKeeperDelay)
		for range 7 {
			if _, err := b.Renew(t.Context(), 2); err != nil {
				t.Errorf("the lease that is kept alive: %v", err)
			}
			time.Sleep(8 * time.Second)
		}
	})
}

// A process that resumes after SIGSTOP or a suspend must not expire a lease at once. The client may have renewed the lease on another
// server, or may have had no chance to renew.
func TestStoppedProcess(t *testing.T) {
	for _, renewed := range []bool{true, false} {
		simtime.Test(t, func(t *testing.T) {
			l := new(sharedLog)
			a, b := l.join(t, true), l.join(t, false)
			a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
			a.lastAnswer = time.Now()
			a.lagging.Store(true) // simulate the stopped process: it sees no new entries, and a.Run was never started
			for range 10 {
				time.Sleep(9 * time.Second)
				if renewed {
					if _, err := b.Renew(t.Context(), 1); err != nil {
						t.Error(err)
					}
				}
			}
			if err := a.expire(t.Context()); err != nil {
				t.Error(err)
			}
			if !b.alive() {
				t.Errorf("renewed on another server %v: the lease was expired", renewed)
			}
			if left, _ := a.Remaining(1); renewed && left < 10*time.Second || left <= 0 {
				t.Errorf("renewed on another server %v: %v left", renewed, left)
			}
		})
	}
}

// A lease on a shared log lasts for its full TTL after each acknowledged renewal, and expires when the renewals stop. In the test,
// servers grant, renew and checkpoint the lease. At random, they disconnect from the log, lag or become the keeper.
func TestSharedAtRandom(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) { trySharing(t, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func trySharing(t *testing.T, r *rand.Rand) {
	const ttl = 10 * time.Second
	l := new(sharedLog)
	servers := []*sharedServer{l.join(t, true).start(), l.join(t, false).start(), l.join(t, false).start()}
	var end time.Time // the earliest expiry that the client expects
	grants, renewals := 0, 0
	for range 400 {
		s := servers[r.IntN(3)]
		switch n := r.IntN(20); {
		case n == 0:
			s.silent(time.Duration(r.Int64N(int64(5 * time.Second))))
		case n == 1:
			keeper := r.IntN(4)
			for i, s := range servers {
				s.keeper.Store(i == keeper)
			}
		case n == 2:
			s.lagging.Store(!s.lagging.Load())
		case n == 3:
			s.Lessor.Stop(t.Context())
		default:
			time.Sleep(time.Duration(r.Int64N(int64(6 * time.Second))))
		}
		began := time.Now()
		_, err := s.Renew(t.Context(), 1)
		switch {
		case err == nil:
			renewals++
			end = began.Add(ttl)
		case errors.Is(err, mvcc.ErrLeaseNotFound):
			if began.Before(end) {
				t.Fatalf("the lease is gone %v before its time", end.Sub(began))
			}
			if _, err := s.Do(t.Context(), &pb.LeaseGrantRequest{ID: 1, TTL: 10}, 0); err == nil {
				grants++
				end = began.Add(ttl)
			}
		}
		if r.IntN(12) == 0 {
			time.Sleep(time.Minute)
			if ix, err := s.Linearizable(t.Context()); err == nil && ix.Lease(1) != nil {
				t.Error("the lease is still there")
			}
		}
	}
	if grants < 10 || renewals < 100 {
		t.Errorf("only %d grants and %d renewals", grants, renewals)
	}
}

// One lost ping leaves a gap of exactly minOutage, which is not yet an outage.
func TestOneLostPingExtendsNoLease(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := new(sharedLog).join(t, true).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		time.Sleep(2500 * time.Millisecond)
		a.silent(pingEvery)
		a.lasts(7500*time.Millisecond, 7600*time.Millisecond)
	})
}

// No lease is revoked while pings fail, even if the log would take the revocation. The outage must first be added to the deadlines.
func TestNoExpiryWhilePingsFail(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := new(sharedLog).join(t, true).start()
		a.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		a.intercept(func(request any) error {
			if request == nil {
				return errors.New("no answer")
			}
			return nil
		})
		if time.Sleep(time.Minute); !a.alive() {
			t.Error("the lease was revoked during the outage")
		}
	})
}
