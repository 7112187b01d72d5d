package budget

import (
	"context"
	"io"
	"log/slog"
	"math/rand/v2"
	"testing"
	"time"

	"google.golang.org/grpc/mem"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func newBudget(bytes int64) *Budget {
	return New(Options{Bytes: bytes, Logger: slog.New(slog.DiscardHandler)})
}

func (b *Budget) client() *Client {
	return &Client{budget: b, share: new(share), weight: 1, cut: func() {}}
}

func ready(r *Room) bool {
	select {
	case <-r.Ready():
		return true
	default:
		return false
	}
}

// expect checks which rooms are ready: + for each one that is, and - for each one that waits.
func expect(t *testing.T, want string, rooms ...*Room) {
	t.Helper()
	got := ""
	for _, r := range rooms {
		got += map[bool]string{true: "+", false: "-"}[ready(r)]
	}
	if got != want {
		t.Fatalf("the rooms are %s, want %s", got, want)
	}
}

func TestConnectionGetsHalf(t *testing.T) {
	b := newBudget(100)
	greedy := b.client()
	first, second, third := greedy.Ask(30), greedy.Ask(30), greedy.Ask(1)
	expect(t, "+--+", first, second, third, b.client().Ask(70))
	first.Done()
	expect(t, "+-", second, third)
}

func TestConnectionsTakeTurns(t *testing.T) {
	b := newBudget(100)
	b.client().Ask(80)
	blocker, greedy := b.client().Ask(20), b.client()
	first, second, other := greedy.Ask(20), greedy.Ask(20), b.client().Ask(20)
	blocker.Done()
	first.Done()
	expect(t, "-+", second, other)
}

func TestOversizedRoomGoesBeside(t *testing.T) {
	b := newBudget(100)
	before, first, second := b.client().Ask(10), b.client().Ask(500), b.client().Ask(101)
	fits, full := b.client().Ask(90), b.client().Ask(10)
	expect(t, "++-+-", before, first, second, fits, full)
	first.Done()
	expect(t, "+-", second, full)
	before.Done()
	expect(t, "+", full)
}

func TestLeavingWaiterLetsOthersPass(t *testing.T) {
	b := newBudget(100)
	b.client().Ask(10)
	huge, after := b.client().Ask(100), b.client().Ask(10)
	huge.Done()
	expect(t, "+", after)
	if got, want := b.Stats(), (Stats{Bytes: 100, Used: 20, Waits: 2}); got != want {
		t.Errorf("Stats = %+v, want %+v", got, want)
	}
}

func zeros(n int) mem.BufferSlice { return mem.BufferSlice{mem.SliceBuffer(make([]byte, n))} }

// gRPC drops a message without Free if the stream is reset just before the message is queued.
func TestMessageDroppedWithoutFree(t *testing.T) {
	for reset, want := range map[bool]int64{true: 0, false: 3 * step} {
		b := newBudget(100)
		ctx, cancel := context.WithCancel(t.Context())
		room := b.client().Ask(10)
		data := room.Hold(ctx, zeros(3*step))
		room.Done()
		data.Ref() // the queue's reference
		if reset {
			cancel()
		}
		data.Free() // SendMsg returns
		cancel()    // the call finishes
		if got := b.Stats().Used; got != want {
			t.Errorf("reset %v: %d bytes are in use, want %d", reset, got, want)
		}
		data.Free()
		if got := b.Stats().Used; got != 0 {
			t.Errorf("reset %v: %d bytes are in use after the last Free", reset, got)
		}
	}
}

type slowWriter time.Duration

func (w slowWriter) Write(p []byte) (int, error) {
	time.Sleep(time.Duration(w))
	return io.Discard.Write(p)
}

func TestRelayIsCutOffOnlyIfItStalls(t *testing.T) {
	for pause, want := range map[time.Duration]uint64{9 * time.Second: 0, 12 * time.Second: 1} {
		simtime.Test(t, func(t *testing.T) {
			b := newBudget(100)
			relay, _ := b.Relay("remote", func() {})
			room := relay.Ask(100)
			room.Hold(t.Context(), zeros(100))
			room.Done()
			waiter := b.client().Ask(101)
			time.Sleep(time.Hour) // the time for encoding is not the client's fault
			relay.Write(slowWriter(pause), make([]byte, 20*step))
			if got := b.Stats().CutOffs; got != want || ready(waiter) != (want > 0) {
				t.Errorf("a step in %v: %d cut-offs, want %d; the next room is ready: %v", pause, got, want, ready(waiter))
			}
			relay.Close()
			waiter.Done()
		})
	}
}

// Whatever happens in whatever order, the budget is empty in the end.
func TestNothingLeaks(t *testing.T) {
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 200 {
		b := newBudget(4 * step)
		relay, _ := b.Relay("remote", func() {})
		clients := []*Client{b.client(), b.client(), relay}
		var due []func()
		for range 40 {
			c, size := clients[random.IntN(len(clients))], random.IntN(5*step)
			switch n := random.IntN(20); {
			case n == 0:
				c.Close()
			case n < 3:
				due = append(due, c.Take(int64(size)).Done)
			case n < 10:
				room := c.Ask(int64(size))
				if n == 3 {
					room.Force()
				}
				if due = append(due, room.Done); ready(room) {
					due = append(due, room.Hold(t.Context(), zeros(random.IntN(2*step))).Free)
				}
			case len(due) > 0:
				i := random.IntN(len(due))
				due[i]()
				due = append(due[:i], due[i+1:]...)
			}
		}
		for _, f := range due {
			f()
		}
		relay.Close()
		if b.total != (account{}) || b.beside != nil || b.waiting+len(b.turns)+len(b.shares)+len(b.relays) != 0 {
			t.Fatalf("left over: %+v", b)
		}
		for _, c := range clients {
			if c.share.account != (account{}) || len(c.rooms) != 0 {
				t.Fatalf("left over: %+v, %d rooms", c.share, len(c.rooms))
			}
		}
	}
}
