package raft

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/reminder"
)

// watchdog tells other goroutines whether the Raft loop is stalled. While the loop waits for its disk it reads no messages, so it may miss
// a change of leader. The watchdog does not affect Raft. It affects only the status that this member reports, and how long calls wait.
type watchdog struct {
	// count increases whenever the loop makes progress.
	count atomic.Uint64
	// limit is the number of ticks without progress after which the loop is stalled.
	limit int

	mu      sync.Mutex // serializes changes of the next two fields
	stalled atomic.Bool
	closed  atomic.Pointer[chan struct{}] // the channel that Halted returns; closed during a stall

	reminder reminder.Reminder
}

// minStall is the shortest delay that counts as a stall. Even a healthy disk sometimes takes a second.
const minStall = time.Second

// stallTicks returns the number of ticks without progress that count as a stall: two election timeouts, but at least minStall. If a
// leader hangs for that long, all its followers have started an election. After a shorter hang, it can often continue without harm.
func (o Options) stallTicks() int {
	return max(2*o.electionTicks(), int(minStall/o.HeartbeatInterval))
}

func (n *node) progressed() {
	n.watchdog.count.Add(1)
	if n.watchdog.stalled.Load() {
		n.resume()
	}
}

// runWatchdog detects stalls until the loop ends. It counts ticks instead of time, so that a slow or suspended process does not count
// as stalled.
func (n *node) runWatchdog() {
	tick := time.NewTicker(n.log.opts.HeartbeatInterval)
	defer tick.Stop()
	var p stallDetector
	for {
		confChanged := n.confChanged.Next()
		if !n.replaceable() {
			tick.Stop()
			select {
			case <-confChanged:
				tick.Reset(n.log.opts.HeartbeatInterval)
				p = stallDetector{}
			case <-n.done:
				return
			}
			continue
		}
		select {
		case <-tick.C:
			n.log.opts.Machine.Yield()
			p.tick(n)
		case <-n.done:
			return
		}
	}
}

// stallDetector has the last observed progress count, and the number of ticks since that count changed.
type stallDetector struct {
	seen   uint64
	missed int
}

func (p *stallDetector) tick(n *node) {
	if now := n.watchdog.count.Load(); now != p.seen {
		p.seen, p.missed = now, 0
		return
	}
	if p.missed++; p.missed >= n.watchdog.limit && n.replaceable() {
		n.markStalled(p.seen)
	}
}

// replaceable reports whether the other members can elect a leader without this member. If they cannot, the watchdog reports no
// stall: no other member could serve this member's requests, so failing them early would not help.
func (n *node) replaceable() bool {
	conf := n.conf.Load()
	return len(conf.GetVoters()) > 2 || n.log.opts.Witnessed && !onlyVoter(conf, n.id)
}

// markStalled marks the Raft loop as stalled. The argument is the last observed watchdog.count. If the count has changed since then,
// the loop is running again, so markStalled ends the stall at once.
func (n *node) markStalled(seen uint64) {
	if n.watchdog.reminder.Due("") {
		n.logger.Error("this member's Raft loop is blocked, perhaps by a disk that hangs or is full; until it runs again, the member has no leader")
	}
	if n.watchdog.stalled.Load() {
		return
	}
	n.watchdog.mu.Lock()
	n.watchdog.stalled.Store(true)
	close(*n.watchdog.closed.Load())
	n.watchdog.mu.Unlock()
	n.changed.All()
	if n.watchdog.count.Load() != seen {
		n.resume()
	}
}

// resume ends a stall.
func (n *node) resume() {
	n.watchdog.mu.Lock()
	was := n.watchdog.stalled.Load()
	if was {
		n.watchdog.stalled.Store(false)
		n.watchdog.closed.Store(new(make(chan struct{})))
	}
	n.watchdog.mu.Unlock()
	if was {
		n.watchdog.reminder.Over()
		n.logger.Info("this member's Raft loop runs again")
		n.changed.All()
	}
}

// Halted implements drivers.Replica. "Halted" means stalled, not stopped: the channel is closed when the Raft loop has been blocked
// for too long, for example by a hanging disk. Once the loop runs again, Halted returns a new, open channel. With fewer than three
// voters and no witness, no stall is reported. The channel is nil before Start.
func (l *Log) Halted() <-chan struct{} {
	if n := l.node.Load(); n != nil {
		return *n.watchdog.closed.Load()
	}
	return nil
}
