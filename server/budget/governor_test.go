package budget

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// machine runs a Governor whose scheduler is late while the stores together work above a rate.
type machine struct {
	Governor
	t        *testing.T
	ctx      context.Context
	running  sync.WaitGroup
	work     atomic.Int64
	capacity float64
}

func onMachine(t *testing.T, capacity float64, test func(*machine)) {
	simtime.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		m := &machine{t: t, ctx: ctx, capacity: capacity}
		defer m.running.Wait()
		defer cancel()
		m.running.Go(func() {
			m.run(ctx, func() bool {
				before := m.work.Load()
				time.Sleep(period)
				return float64(m.work.Load()-before) > m.capacity*float64(period)
			})
		})
		test(m)
	})
}

// client is a store that tries to work at a rate.
type client struct {
	*Share
	done atomic.Int64
	stop context.CancelFunc
}

func (m *machine) client(rate float64) *client {
	const step = time.Millisecond
	ctx, stop := context.WithCancel(m.ctx)
	c := &client{Share: m.NewShare(0), stop: stop}
	m.running.Go(func() {
		for tick := time.Tick(time.Duration(float64(step) / rate)); ctx.Err() == nil; <-tick {
			c.Work(ctx, step)
			c.done.Add(int64(step))
			m.work.Add(int64(step))
		}
	})
	return c
}

// expect lets the limit settle, and checks the client's rate.
func (m *machine) expect(what string, c *client, low, high float64) {
	m.t.Helper()
	const sample = 10 * time.Second
	time.Sleep(2 * inUse)
	before := c.done.Load()
	time.Sleep(sample)
	if got := float64(c.done.Load()-before) / float64(sample); got < low || got > high {
		m.t.Errorf("%s: the rate is %.3f, want %v to %v", what, got, low, high)
	}
}

func TestLoudestStoreGivesWay(t *testing.T) {
	onMachine(t, 1, func(m *machine) {
		loud := m.client(2)
		m.expect("alone", loud, 1.99, 2.01)
		quiet, busy := m.client(0.001), m.client(0.2)
		m.expect("beside two others", loud, 0.55, 0.8)
		m.expect("the busy one", busy, 0.199, 0.201)
		if quiet.Slowed() > 0 || busy.Slowed() > 0 || loud.Slowed() == 0 {
			m.t.Errorf("the stores were slowed for %v, %v and %v, want only the last", quiet.Slowed(), busy.Slowed(), loud.Slowed())
		}
		second := m.client(3)
		m.expect("beside another loud one", loud, 0.27, 0.4)
		m.expect("the other loud one", second, 0.27, 0.4)
		for _, c := range []*client{quiet, busy, second} {
			c.stop()
		}
		m.expect("alone again", loud, 1.99, 2.01)
	})
}

func TestNoLimitWhileSchedulerIsOnTime(t *testing.T) {
	onMachine(t, 8, func(m *machine) {
		m.client(0.001)
		loud, louder := m.client(2), m.client(10)
		m.expect("beside a louder one", loud, 1.99, 2.01)
		louder.stop()
		if m.expect("on a machine with room", loud, 1.99, 2.01); m.limit() != 0 {
			m.t.Errorf("the limit is still %v", m.limit())
		}
	})
}

func TestLimitHasFloor(t *testing.T) {
	onMachine(t, -1, func(m *machine) {
		m.client(0.001)
		loud := m.client(2)
		m.expect("on a machine that is always late", loud, 0.99*minRate, 1.05*minRate)
		loud.Work(m.ctx, time.Hour)
		began := time.Now()
		if loud.Work(m.ctx, 1); time.Since(began) > time.Second {
			m.t.Errorf("one piece of work has delayed the next for %v", time.Since(began))
		}
	})
}
