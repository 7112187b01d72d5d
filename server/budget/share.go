package budget

import (
	"context"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file keeps one store of a host from taking the CPU time or the memory of the others. Each store has a [Share].
//
// # CPU time
//
// Go's scheduler has no priorities, and does not say for whom it has worked. So a store's work is estimated from its traffic, and the
// [Governor] slows a store down by delaying that traffic.
//
//   - Nothing is delayed while only one store is in use, or while the scheduler runs goroutines on time.
//   - All stores have the same limit. So the store that does most is slowed first, and a store below the limit is not delayed.
//   - The limit is never below minRate, whatever else keeps the machine busy.
//   - A delay refuses nothing, and keeps the order of a store's traffic. One piece of work delays the next by at most burst/minRate.
//
// # The memory
//
// A Share counts the memory of a store's open requests. A [Meter] finds that in the bytes of a connection, because gRPC reads a whole
// request before a handler sees it. The count is an estimate. The caller decides what to do about it.
//
// What a Meter has counted is given back when its stream ends, or at the latest when the Meter is closed.
//
// The package knows nothing of stores or gRPC's services. Everything is safe for concurrent use.

// burst is how much work a store that has been below the limit may do without a delay.
const burst = 25 * time.Millisecond

// Share is one store's use of the CPU and of the memory for requests.
type Share struct {
	governor *Governor
	room     int64

	worked  atomic.Int64 // nanoseconds since the governor's last look
	delayed atomic.Int64 // nanoseconds in all
	held    atomic.Int64
	sent    atomic.Int64

	mu sync.Mutex
	// paid is when the limit will have allowed all the work that has been admitted.
	paid time.Time
}

// NewShare returns the share of a store whose open requests may take room bytes. It needs no closing.
func (g *Governor) NewShare(room int64) *Share { return &Share{governor: g, room: room} }

// Work announces work of about the given CPU time. It returns when the work may begin, or when ctx ends.
func (s *Share) Work(ctx context.Context, cost time.Duration) {
	if cost <= 0 {
		return
	}
	if s.worked.Add(int64(cost)) == int64(cost) {
		s.governor.notice(s)
	}
	if rate := s.governor.limit(); rate > 0 {
		if delay := s.reserve(min(cost, burst), rate); delay > 0 {
			wait.Sleep(ctx, delay)
		}
	}
}

// reserve returns how long work must wait for the work before it.
func (s *Share) reserve(cost time.Duration, rate float64) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	now, credit := time.Now(), time.Duration(float64(burst)/rate)
	if now.After(s.paid) {
		s.paid = now
	}
	delay, step := s.paid.Sub(now)-credit, time.Duration(float64(cost)/rate)
	s.paid = s.paid.Add(step)
	if delay > 0 {
		s.delayed.Add(int64(step))
	}
	return delay
}

// Slowed returns for how long the store has been held at the limit.
func (s *Share) Slowed() time.Duration { return time.Duration(s.delayed.Load()) }

// Hold counts memory that a request takes. A negative number gives it back.
func (s *Share) Hold(bytes int64) { s.held.Add(bytes) }

// Held returns the memory that the open requests take.
func (s *Share) Held() int64 { return s.held.Load() }

// Room returns the memory that the open requests may take.
func (s *Share) Room() int64 { return s.room }

// Full reports whether a new request should be refused.
func (s *Share) Full() bool { return s.Held() > s.room }

// Sent counts messages that were passed on for sending, and are not yet written. A negative number gives them back. Streams may
// share their messages, so this count can be far too high. It does not make the share full.
func (s *Share) Sent(bytes int64) { s.sent.Add(bytes) }

// Unwritten returns that count.
func (s *Share) Unwritten() int64 { return s.sent.Load() }

// A rate is the estimated CPU time in a unit of time. So 1 stands for one core.
const (
	// minRate allows about 2,000 small calls, or 50 MB of lists, a second. That is far more than a busy control plane needs.
	minRate = 0.1
	// The limit falls fast after a period in which the scheduler was late, and otherwise rises slowly.
	fall, rise = 0.7, 1.02
)

const (
	// period is how often the limit is set. While a store is above minRate, the scheduler is probed several times in each period.
	period = 50 * time.Millisecond
	probes = 10
	// onTime is how long a goroutine may wait for a processor. A call needs about five goroutines, one after another.
	onTime = 3 * time.Millisecond
	// inUse is how long a store counts as being in use after its last work.
	inUse = 10 * time.Second
)

// Governor sets the limit for the work of each store. The zero value is ready, and limits nothing until Run is called.
type Governor struct {
	rate atomic.Uint64 // the bits of the limit; 0: none

	mu     sync.Mutex
	active []*Share // the shares that have worked since the last look

	// These fields belong to Run. The last two shares that have worked are in recent, the newest first.
	recent [2]*Share
	seen   [2]time.Time
}

func (g *Governor) limit() float64 { return math.Float64frombits(g.rate.Load()) }

func (g *Governor) notice(s *Share) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.active = append(g.active, s)
}

// Run sets the limit until ctx ends.
func (g *Governor) Run(ctx context.Context) { g.run(ctx, late) }

// run is Run. probe takes one period, and reports whether the scheduler was late.
func (g *Governor) run(ctx context.Context, probe func() bool) {
	defer g.rate.Store(0)
	for contested := false; ctx.Err() == nil; {
		began, wasLate := time.Now(), false
		if contested {
			wasLate = probe()
		} else {
			wait.Sleep(ctx, period)
		}
		highest := g.look(time.Since(began))
		limit, neighbour := g.limit(), time.Since(g.seen[1]) < inUse
		switch {
		case !neighbour:
			limit = 0
		case wasLate && limit == 0:
			limit = max(highest*fall, minRate)
		case wasLate:
			limit = max(min(limit, highest)*fall, minRate)
		case limit > max(4*highest, 2*minRate): // no store comes near it
			limit = 0
		default:
			limit *= rise
		}
		g.rate.Store(math.Float64bits(limit))
		contested = neighbour && (highest > minRate || limit > 0 && highest > minRate/2)
	}
}

// look returns the highest rate of any store since the last look.
func (g *Governor) look(since time.Duration) (highest float64) {
	g.mu.Lock()
	active := g.active
	g.active = nil
	g.mu.Unlock()
	for _, s := range active {
		highest = max(highest, float64(s.worked.Swap(0))/float64(max(since, period)))
		if s != g.recent[0] {
			g.recent[1], g.seen[1] = g.recent[0], g.seen[0]
		}
		g.recent[0], g.seen[0] = s, time.Now()
	}
	return highest
}

// late takes about one period, and reports whether this goroutine had to wait too long for a processor.
func late() (was bool) {
	for range probes {
		began := time.Now()
		time.Sleep(period / probes)
		runtime.Gosched() // a timer's goroutine jumps the queue, but one that the network has woken does not
		was = was || time.Since(began) > period/probes+onTime
	}
	return was
}
