package usage

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/sqllog"
)

// Counters has the last minutes of one store on one server. Its methods are safe for concurrent use.
type Counters struct {
	started int64
	began   time.Time // started, by the monotonic clock
	writes  writes
	clients clients
	syncs   syncs
	spaces  spaces
	machine machine.Machine

	// used is the last period in which something was counted. It is 0 while the counters are idle.
	used   atomic.Int64
	mu     sync.Mutex
	timer  *time.Timer // nil while the counters are idle
	closed bool
}

// NewCounters returns counters that begin now. The caller must close them.
func NewCounters(m machine.Machine) *Counters {
	return &Counters{machine: m, started: m.Now().UnixMilli(), began: time.Now(), spaces: spaces{turn: make(chan struct{}, 1)}}
}

func (c *Counters) unixMS() int64 { return c.machine.Now().UnixMilli() }

// startedAt returns the time of the start. It corrects a start in 1970 once the clock is set. Clients tell servers apart by the result,
// so the correction is in whole minutes.
func (c *Counters) startedAt() int64 {
	if !walltime.Undated(c.started, c.unixMS()) {
		return c.started
	}
	step := c.machine.Now().Sub(time.UnixMilli(c.started)) - time.Since(c.began)
	return c.started + step.Round(time.Minute).Milliseconds()
}

// Observe is a sqllog.Observer.
func (c *Counters) Observe(u sqllog.Update) {
	if u.Kind != sqllog.Committed || len(u.Events) == 0 && !u.Compacted {
		return
	}
	now := c.unixMS()
	c.use(now)
	c.writes.count(u.Events, now)
	if u.Compacted {
		c.writes.compacted(now)
	}
}

// forgetAfter is the time from the first use in a period until the counters have nothing left to report of that period.
const forgetAfter = (periods + 1) * periodMS * time.Millisecond

// use makes sure that the memory is given back some time after now, if nothing more is counted. Call it before counting.
func (c *Counters) use(now int64) {
	period := now / periodMS
	if c.used.Load() == period {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.timer != nil {
		c.timer.Stop()
	}
	if c.used.Store(period); !c.closed {
		c.timer = time.AfterFunc(forgetAfter, func() { c.forget(period) })
	}
}

// forget gives the memory back, unless the counters were used after the period.
func (c *Counters) forget(period int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.used.CompareAndSwap(period, 0) {
		c.timer = nil
		c.writes.forget()
		c.clients.forget()
		c.syncs.forget()
		c.spaces.forget()
	}
}

// Close stops the timer.
func (c *Counters) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed = true; c.timer != nil {
		c.timer.Stop()
	}
}
