package sim

import (
	"sync"
	"sync/atomic"
	"time"
)

// clock is a wall clock that differs from the true time by an offset.
type clock struct{ offset atomic.Int64 }

func (c *clock) Now() time.Time { return time.Now().Add(time.Duration(c.offset.Load())) }

// gate blocks the callers of Yield while somebody has shut it.
type gate struct {
	mu     sync.Mutex
	shuts  int
	opened chan struct{}
}

func (g *gate) shut() (open func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.shuts++; g.shuts == 1 {
		g.opened = make(chan struct{})
	}
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.shuts--; g.shuts == 0 {
			close(g.opened)
		}
	}
}

func (g *gate) isShut() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.shuts > 0
}

func (g *gate) Yield() {
	g.mu.Lock()
	opened := g.opened
	g.mu.Unlock()
	if opened != nil {
		<-opened
	}
}

// Yield implements machine.Scheduler.
func (l *life) Yield() {
	if most := time.Duration(l.node.starved.Load()); most > 0 {
		l.node.w.dice.sleep(0, 0, most/20, most)
	}
	l.node.w.holdRead()
	_ = l.pass(seamRead, "a call of the log") // it is given no error to return
	l.pause.Yield()
}
