package sqllog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
)

// contend causes an append conflict, so that the server's next batches first take a turn (lock the log).
func contend(s *server) {
	s.t.Helper()
	foreign(s.t, s.mem, put("contended", "theirs"))
	s.must(put("contended", "ours"))
}

// TestTurnsEnd: batches lock the log after a conflict, even if they append nothing. They do so longer if others have kept writing.
func TestTurnsEnd(t *testing.T) {
	mem, r := memory.NewDatabase(), new(hookedLog)
	s := start(t, mem, hook(r))
	requests := []any{put("k", "v"), &pb.LeaseRevokeRequest{ID: 77}}
	some := func(n int) {
		for i := range n {
			if _, err := s.do(requests[i%2]); err != nil && !errors.Is(err, mvcc.ErrLeaseNotFound) {
				t.Fatal(err)
			}
		}
	}
	some(10)
	if n := r.holds.Load(); n != 0 {
		t.Errorf("got %d turns without a conflict, want 0", n)
	}
	for _, c := range []struct {
		foreignWrites int
		turns         int
	}{{1, 2}, {5, 6}, {3 * maxContended, maxContended}} {
		for range c.foreignWrites {
			contend(s)
		}
		before := r.holds.Load()
		some(3 * maxContended)
		if n := int(r.holds.Load() - before); n != c.turns {
			t.Errorf("got %d turns after %d writes of another server, want %d", n, c.foreignWrites, c.turns)
		}
		before = r.holds.Load()
		some(10)
		if n := r.holds.Load() - before; n != 0 {
			t.Errorf("got %d turns long after the conflict, want 0", n)
		}
	}
	s.checkPublished()
}

// TestTurnExpires: a turn (the lock on the log) may expire unnoticed. Later requests must not be answered from the old index.
func TestTurnExpires(t *testing.T) {
	for name, ask := range map[string]func(*server) error{
		"a lease granted since": func(s *server) error {
			_, err := s.do(&pb.LeaseRevokeRequest{ID: 7})
			return err
		},
		"a key made since": func(s *server) error {
			txn := &pb.TxnRequest{
				Compare: []*pb.Compare{{Key: []byte("k"), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}},
				Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put("k", "ours")}}},
			}
			if resp, err := s.do(txn); err != nil || !resp.(*pb.TxnResponse).Succeeded {
				return fmt.Errorf("got %v, %w, want a successful transaction", resp, err)
			}
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			mem, r := memory.NewDatabase(), new(hookedLog)
			s := start(t, mem, hook(r))
			contend(s)
			asked := make(chan error, 1)
			r.hold = func(ctx context.Context) (drivers.Turn, error) {
				r.hold = nil
				turn, err := r.Shared.Hold(ctx)
				if err != nil {
					return nil, err
				}
				// The server pauses, the database releases the server's lock on the log, and another server commits.
				turn.Release()
				foreign(t, mem, &pb.LeaseGrantRequest{ID: 7, TTL: 60}, put("k", "theirs"))
				go func() { asked <- ask(s) }()
				await.Until(t, "a queued call", func() bool { return len(s.calls) > 0 })
				return turn, nil
			}
			if _, err := s.do(&pb.LeaseRevokeRequest{ID: 99}); !errors.Is(err, mvcc.ErrLeaseNotFound) {
				t.Error(err)
			}
			if err := <-asked; err != nil {
				t.Errorf("the request missed an acknowledged write: %v", err)
			}
		})
	}
}

// TestTurnFails: a batch fails if it cannot lock the log. The next batch tries again.
func TestTurnFails(t *testing.T) {
	mem, r := memory.NewDatabase(), new(hookedLog)
	s := start(t, mem, hook(r))
	for _, err := range []error{errors.New("no connection"), drivers.ErrNoSpace, drivers.ErrReadOnly} {
		contend(s)
		s.log.Inject(memory.OpHold, memory.Fault{Err: err})
		if _, got := s.do(put("k", "v")); !errors.Is(got, err) || !errors.Is(got, ErrStorage) || s.Failure() == nil {
			t.Errorf("got %v, want %v", got, err)
		}
		s.must(put("k", string(make([]byte, probeRoom))))
		if s.Failure() != nil {
			t.Errorf("Failure() = %v, want nil", s.Failure())
		}
	}
	// The server must release its lock on the log if it cannot read the new entries.
	foreign(t, mem, put("j", "theirs"))
	s.log.Inject(memory.OpFollow, memory.Fault{Err: errors.New("no connection")})
	if _, err := s.do(put("k", "v")); !errors.Is(err, ErrStorage) {
		t.Error(err)
	}
	foreign(t, mem, put("j", "theirs"))
	s.must(put("k", "v"))
	s.checkPublished()
}

// TestNobodyStarves: all servers make progress when they write as fast as they can.
func TestNobodyStarves(t *testing.T) {
	mem := memory.NewDatabase()
	servers := []*server{start(t, mem), start(t, mem), start(t, mem)}
	var wg sync.WaitGroup
	for i, s := range servers {
		wg.Go(func() {
			for n := range 200 {
				if resp := s.must(create(fmt.Sprint(i, n), "x")).(*pb.TxnResponse); !resp.Succeeded {
					t.Errorf("server %d, create %d: the compare failed, want success", i, n)
				}
			}
		})
	}
	wg.Wait()
	for _, s := range servers {
		if _, err := s.Linearizable(t.Context()); err != nil {
			t.Fatal(err)
		}
		s.checkPublished()
		s.checkSame(servers[0])
	}
}

// Store.Follow leaves new entries to a turn, but watchers still get them if the turn does not come.
func TestFollowWhileWaitingForTurn(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		granted, grant := context.WithCancel(t.Context())
		defer grant()
		s.far.hold = func(ctx context.Context) (drivers.Turn, error) {
			<-granted.Done()
			return s.log.Hold(ctx)
		}
		write := s.fly(put("k", "ours"))
		foreign(t, s.mem, put("k", "x"))
		write.complete()
		s.begin(func() (any, error) { return nil, s.Follow(t.Context()) })
		s.wantWritten()
		time.Sleep(turnPatience)
		write.wantWaiting()
		s.wantWritten("x")
		grant()
		write.want(nil)
	})
}

// oneSession is a log behind a pooler with a single session. Another server writes as soon as a turn is released.
type oneSession struct {
	*farLog
	held     bool
	granting func()
	released func()
}

type sessionTurn struct {
	drivers.Turn
	log *oneSession
}

func (l *oneSession) Hold(ctx context.Context) (drivers.Turn, error) {
	l.granting()
	turn, err := l.farLog.Hold(ctx)
	l.held = true
	return sessionTurn{turn, l}, err
}

func (t sessionTurn) Release() {
	t.Turn.Release()
	t.log.held = false
	t.log.released()
}

func (l *oneSession) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if l.held {
		l.t.Error("ReadIndex has to wait for the server's own turn to expire")
	}
	return l.farLog.ReadIndex(ctx)
}

// A batch without entries needs no second connection during a turn. It ends even if other servers never stop writing.
func TestRefusalsInTurn(t *testing.T) {
	for late, wantTurns := range map[bool]int{false: 1, true: 2} {
		log := &oneSession{granting: func() {}, released: func() {}}
		onFar(t, func(t *testing.T, s farServer) {
			s.far.window.Depth = 1
			contend(s.server)
			granted, turns := make(chan struct{}), 0
			log.granting = func() { <-granted }
			log.released = func() {
				if turns++; turns < 10 {
					foreign(t, s.mem, put("k", "theirs"))
				}
			}
			refused := s.ask(&pb.LeaseRevokeRequest{ID: 7})
			if late {
				refused = s.ask(&pb.LeaseRevokeRequest{ID: 8})
			}
			close(granted)
			refused.want(mvcc.ErrLeaseNotFound)
			if turns != wantTurns {
				t.Errorf("with a late request: %v; got %d turns, want %d", late, turns, wantTurns)
			}
			s.beginGet("k").wantFound("theirs")
		}, func(o *Options) {
			log.farLog = o.Log.(*farLog)
			o.Log = log
		})
	}
}
