package fair

import (
	"context"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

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
