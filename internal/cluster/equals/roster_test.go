package equals

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// server is a roster on a shared log in memory.
type server struct {
	*Roster
	t            *testing.T
	log          *memory.Log
	position     atomic.Int64
	becameKeeper atomic.Int64 // counts the calls of Options.BecameKeeper
	leave, kill  func()
	announced    atomic.Int64
}

func (s *server) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	s.announced.Add(1)
	return s.log.Announce(ctx, self)
}

// join starts a server. It must be called inside simtime.Test.
func join(t *testing.T, mem *memory.Database, id uint64) *server {
	t.Helper()
	s := &server{t: t, log: mem.Open()}
	s.Roster = newRoster(rosterOptions{
		Log: s, Logger: slog.New(slog.DiscardHandler),
		Position: s.position.Load, BecameKeeper: func() { s.becameKeeper.Add(1) },
	})
	if err := s.Join(t.Context(), id, fmt.Append(nil, "server ", id)); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := s.Run(ctx); err != nil {
			t.Errorf("run: %v", err)
		}
	}()
	s.leave = func() { cancel(); <-done }
	s.kill = func() { _ = s.log.Close(); s.leave() }
	t.Cleanup(s.kill)
	return s
}

// want checks that each server sees exactly these servers, in this order, and that the first is the keeper.
func want(t *testing.T, servers ...*server) {
	t.Helper()
	for i, s := range servers {
		got := s.Servers()
		if len(got) != len(servers) {
			t.Fatalf("server %d sees %d servers, want %d", i, len(got), len(servers))
		}
		for j, other := range got {
			if other.ID != servers[j].self.ID || string(other.Info) != fmt.Sprint("server ", other.ID) {
				t.Errorf("server %d sees %v at %d", i, other, j)
			}
		}
		if s.Keeper() != (i == 0) {
			t.Errorf("server %d is the keeper: %v", i, s.Keeper())
		}
	}
}

// TestKeeper: the server that has run longest is the keeper until it leaves or dies. IDs do not matter.
func TestKeeper(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a := join(t, mem, 30)
		want(t, a)
		time.Sleep(time.Minute)
		b := join(t, mem, 10)
		time.Sleep(time.Second)
		c := join(t, mem, 20)
		time.Sleep(announceEvery + 1)
		want(t, a, b, c)
		a.leave()
		time.Sleep(announceEvery + 1)
		want(t, b, c)
		killed := time.Now()
		b.kill()
		await.Until(t, "the next keeper", c.Keeper)
		if took := time.Since(killed); took < drivers.PresenceTTL-announceEvery || took > drivers.PresenceTTL+announceEvery {
			t.Errorf("the next keeper took over after %v", took)
		}
		want(t, c)
		a = join(t, mem, 30)
		time.Sleep(announceEvery + 1)
		want(t, c, a)
		if a.becameKeeper.Load() != 0 || b.becameKeeper.Load() != 1 || c.becameKeeper.Load() != 1 {
			t.Errorf("BecameKeeper calls = %d, %d, %d, want 0, 1, 1", a.becameKeeper.Load(), b.becameKeeper.Load(), c.becameKeeper.Load())
		}
	})
}

// TestKeeperCannotAnnounce: a keeper that cannot announce itself steps down before another server takes over. After the old keeper
// reconnects, there is still only one keeper.
func TestKeeperCannotAnnounce(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a := join(t, mem, 1)
		time.Sleep(time.Second)
		b := join(t, mem, 2)
		time.Sleep(announceEvery)
		for range 8 {
			a.log.Inject(memory.OpAnnounce, memory.Fault{Err: errors.New("no connection")})
		}
		for range 8 * announceEvery / time.Millisecond {
			if a.Keeper() && b.Keeper() {
				t.Fatal("two keepers")
			}
			time.Sleep(time.Millisecond)
		}
		if !b.Keeper() || a.Keeper() {
			t.Errorf("after long silence a is the keeper: %v, b: %v", a.Keeper(), b.Keeper())
		}
		time.Sleep(2 * announceEvery)
		if a.Keeper() == b.Keeper() || len(a.Servers()) != 2 || len(b.Servers()) != 2 {
			t.Errorf("a is the keeper: %v, b: %v", a.Keeper(), b.Keeper())
		}
	})
}

// TestKeeperAgain: Options.BecameKeeper is called again after an outage, because shared work may have piled up meanwhile.
func TestKeeperAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := join(t, memory.NewDatabase(), 1)
		for range 10 {
			a.log.Inject(memory.OpAnnounce, memory.Fault{Err: errors.New("no connection")})
		}
		time.Sleep(5 * announceEvery)
		if a.Keeper() {
			t.Error("still the keeper")
		}
		time.Sleep(10 * announceEvery)
		if !a.Keeper() || a.becameKeeper.Load() != 2 {
			t.Errorf("Keeper() = %v after %d BecameKeeper calls, want true and 2", a.Keeper(), a.becameKeeper.Load())
		}
	})
}

// reached runs Reached in a goroutine, and returns a channel for its result.
func (s *server) reached(ctx context.Context, position int64) chan error {
	done := make(chan error, 1)
	go func() { done <- s.Reached(ctx, position) }()
	return done
}

// TestReached: Roster.Reached polls until every other live server has applied the position. It ignores servers that died or left.
func TestReached(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a, b, c, d := join(t, mem, 1), join(t, mem, 2), join(t, mem, 3), join(t, mem, 4)
		e := join(t, mem, 5)
		time.Sleep(announceEvery + 1)
		done := a.reached(t.Context(), 10)
		pending := func(why string) {
			t.Helper()
			time.Sleep(2 * announceEvery)
			if len(done) > 0 {
				t.Fatalf("%s, but Reached returned %v", why, <-done)
			}
		}
		pending("nobody is there")
		b.position.Store(10)
		pending("c, d and e are not there")
		c.position.Store(9)
		pending("c is one short")
		c.position.Store(1000)
		d.kill()
		time.Sleep(drivers.PresenceTTL)
		pending("e is not there")
		asked := a.announced.Load()
		e.leave()
		begun := time.Now()
		if err := <-done; err != nil || time.Since(begun) > time.Second {
			t.Errorf("Reached returned %v after %v, want nil within a second", err, time.Since(begun))
		}
		if asked := a.announced.Load() - asked; asked > 3 {
			t.Errorf("asked %d times in a second", asked)
		}
		if err := a.Reached(t.Context(), 10); err != nil {
			t.Error(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := a.Reached(ctx, 11); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("b is behind: got %v, want DeadlineExceeded", err)
		}
	})
}

// TestReachedWithStaleRoster: Reached does not trust an outdated list of servers.
func TestReachedWithStaleRoster(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a, b := join(t, mem, 1), join(t, mem, 2)
		b.position.Store(10)
		time.Sleep(announceEvery + 1)
		for range 1000 {
			a.log.Inject(memory.OpAnnounce, memory.Fault{Err: errors.New("no connection")})
		}
		time.Sleep(4 * announceEvery)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := a.Reached(ctx, 10); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Reached = %v, want DeadlineExceeded", err)
		}
	})
}

// TestReachedJoining: Reached also waits for a new server, once that server has announced itself.
func TestReachedJoining(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a, b := join(t, mem, 1), join(t, mem, 2)
		time.Sleep(announceEvery + 1)
		done := a.reached(t.Context(), 5)
		c := join(t, mem, 3)
		time.Sleep(announceEvery)
		b.position.Store(5)
		time.Sleep(2 * announceEvery)
		if len(done) > 0 {
			t.Error("Reached did not wait for the new server")
		}
		c.position.Store(5)
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// TestTwoInstances: the roster lists two processes separately even if they share an ID by mistake. When one leaves, the other stays.
func TestTwoInstances(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a := join(t, mem, 1)
		time.Sleep(time.Second)
		b := join(t, mem, 1)
		c := join(t, mem, 2)
		time.Sleep(time.Minute)
		if a.self.Instance == b.self.Instance {
			t.Error("two processes have one instance")
		}
		a.leave()
		time.Sleep(2 * announceEvery)
		for _, s := range []*server{b, c} {
			if len(s.Servers()) != 2 {
				t.Errorf("got %d servers, want 2", len(s.Servers()))
			}
		}
		if b.Keeper() == c.Keeper() {
			t.Errorf("Keeper() is %v on b and %v on c, want exactly one keeper", b.Keeper(), c.Keeper())
		}
	})
}

// TestRestart: a server that is killed and restarted with the same ID moves to the end of the list, like a new server.
func TestRestart(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a := join(t, mem, 1)
		time.Sleep(time.Second)
		b := join(t, mem, 2)
		a.kill()
		time.Sleep(time.Second)
		a = join(t, mem, 1)
		time.Sleep(announceEvery + 1)
		want(t, b, a)
	})
}

// TestJoinFails: after a failed Join, the roster is empty and the server is not the keeper.
func TestJoinFails(t *testing.T) {
	log := memory.NewDatabase().Open()
	log.Inject(memory.OpAnnounce, memory.Fault{Err: errors.New("no connection")})
	r := newRoster(rosterOptions{
		Log: log, Logger: slog.New(slog.DiscardHandler), Position: func() int64 { return 0 },
		BecameKeeper: func() { t.Error("BecameKeeper was called") },
	})
	if err := r.Join(t.Context(), 1, nil); err == nil || r.Keeper() || len(r.Servers()) != 0 {
		t.Errorf("Join() = %v, Keeper() = %v, Servers() = %v, want an error, false and none", err, r.Keeper(), r.Servers())
	}
}

// TestLeavingIsBounded: a database that hangs does not keep a server from stopping.
func TestLeavingIsBounded(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := join(t, memory.NewDatabase(), 1)
		a.log.Inject(memory.OpAnnounce, memory.Fault{Hold: make(chan struct{})})
		begun := time.Now()
		a.leave()
		if took := time.Since(begun); took > leaveTimeout {
			t.Errorf("leaving took %v, want at most leaveTimeout", took)
		}
	})
}

// TestQuit: after Quit, a server is not the keeper, leaves the roster, and stops announcing itself. Quit may be called twice.
func TestQuit(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		a := join(t, mem, 1)
		time.Sleep(time.Second)
		b := join(t, mem, 2)
		time.Sleep(announceEvery)
		a.Quit()
		a.Quit()
		if a.Keeper() {
			t.Error("still the keeper")
		}
		time.Sleep(announceEvery + 1)
		want(t, b)
		announced := a.announced.Load()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := a.Reached(ctx, 5); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Reached after Quit = %v, want DeadlineExceeded", err)
		}
		if n := a.announced.Load() - announced; n != 0 || b.becameKeeper.Load() != 1 {
			t.Errorf("got %d announcements by a and %d BecameKeeper calls on b, want 0 and 1", n, b.becameKeeper.Load())
		}
		begun := time.Now()
		if a.leave(); time.Since(begun) > 0 {
			t.Error("stopping after Quit took time, want no second leave")
		}
		want(t, b)
	})
}

// Member IDs are logged as etcdctl shows them.
func TestIDsAreLoggedInHex(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		join(t, mem, 0xabc)
		var log bytes.Buffer
		r := newRoster(rosterOptions{Log: mem.Open(), Logger: slog.New(slog.NewTextHandler(&log, nil)), Position: func() int64 { return 0 }, BecameKeeper: func() {}})
		if err := r.Join(t.Context(), 1, nil); err != nil || !strings.Contains(log.String(), "member_id=abc") {
			t.Errorf("got %v, and the log %q", err, log.String())
		}
	})
}
