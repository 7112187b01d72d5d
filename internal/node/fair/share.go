package fair

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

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
