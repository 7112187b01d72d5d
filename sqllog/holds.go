package sqllog

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// Holds
//
// A hold stands for somebody who may still need superseded entries. The scrubber knows of such needs only through its holds. A hold
// works in one of two ways. It sets a limit in the log, for as long as it likes. Or it makes each scrub wait, for a short time.
//
// The bound is the lowest limit of all holds. An entry is due if it was superseded at or below the bound (mvcc.Freed.By). Only due
// entries are scrubbed. No entry is superseded before it is written, so the log is complete above the bound. An entry that is due stays
// due: a hold that lowers its limit does not get such entries back.
//
// Writes have priority over limits. While Options.Pressed returns true, the bound may pass any limit (scrubber.bound). The scrubber then
// logs the warning of each hold that it has overruled. The exception is a firm limit. A hold may be firm only while it keeps little.
//
// The scrubber waits for the holds after it has pruned the due entries from the index, and before it deletes them. It waits in the
// order of the list, and for maxHoldWait in total. Then it scrubs anyway, so a reader must cope with drivers.ErrScrubbed.
//
// A hold delays only the scrub. Compactions take effect, and the index is pruned, whatever the limits are.
//
// To add a hold, write a function that returns it, and call that function in scrubber.newHolds.

// maxHoldWait is how long one scrub waits for all holds together. Without a limit, one stuck reader or server would fill the disk.
const maxHoldWait = 30 * time.Second

// hold holds the scrubber back. Each function is optional. The scrubber calls one of them at a time, outside the commit loop.
type hold struct {
	// name identifies the hold in messages.
	name string
	// open is called once, when the store has loaded its index.
	open func(context.Context) error
	// limit returns a log position. Entries that were superseded above it must stay. limit must not block. Each Prune calls it, even
	// on a server that does not scrub.
	limit func() int64
	// firm reports whether the limit that was last returned stands even in a full store.
	firm func() bool
	// warning is logged if entries were scrubbed in spite of the limit.
	warning string
	// wait returns when the entries that the index no longer has are out of use. It returns an error if it gives up, or ctx ends.
	wait func(context.Context) error
}

// newHolds returns the holds that the store's options ask for.
func (sc *scrubber) newHolds() holds {
	s := sc.store
	all := holds{{name: "readers", wait: sc.readers.pass}}
	if s.opts.Peers != nil {
		all = append(all, serversHold(s))
	}
	if s.opts.Retain > 0 {
		all = append(all, retentionHold(s))
	}
	if s.opts.Backup != nil {
		all = append(all, backupHold(s))
	}
	if s.opts.Relaxed != nil {
		all = append(all, diskHold(s))
	}
	return all
}

// backupHold keeps the entries that a continuous backup has not read yet.
func backupHold(s *Store) hold {
	var firm bool
	return hold{
		name: "backup",
		limit: func() (position int64) {
			position, firm = s.opts.Backup()
			return position
		},
		firm:    func() bool { return firm },
		warning: "the database is close to its quota or fills its disk; changes that the continuous backup lacks are no longer kept for it",
	}
}

// serversHold waits until the other servers have applied the log as far as this server, so that they no longer need the freed entries.
func serversHold(s *Store) hold {
	return hold{name: "servers", wait: func(ctx context.Context) error { return s.opts.Peers.Reached(ctx, s.Index().End.Position) }}
}

// holds is the list of a scrubber's holds. It does not change after Open.
type holds []hold

func (hs holds) open(ctx context.Context) error {
	for _, h := range hs {
		if h.open == nil {
			continue
		}
		if err := h.open(ctx); err != nil {
			return err
		}
	}
	return nil
}

// limited reports whether a hold sets a limit. If so, freed entries may stay in the log for long.
func (hs holds) limited() bool {
	return slices.ContainsFunc(hs, func(h hold) bool { return h.limit != nil })
}

// limits asks the holds for their limits. It returns the lowest one. It also says how close to the given position the bound may
// get in a full store, and which holds that would overrule.
func (hs holds) limits(position int64) (lowest, pressed int64, overruled holds) {
	lowest, pressed = math.MaxInt64, position
	limits := make([]int64, len(hs))
	for i, h := range hs {
		limits[i] = math.MaxInt64
		if h.limit == nil {
			continue
		}
		limits[i] = h.limit()
		lowest = min(lowest, limits[i])
		if h.firm != nil && h.firm() {
			pressed = min(pressed, limits[i])
		}
	}
	for i, h := range hs {
		if limits[i] < pressed {
			overruled = append(overruled, h)
		}
	}
	return lowest, pressed, overruled
}

// wait waits for the holds. It returns an error only if ctx ends.
func (hs holds) wait(ctx context.Context, logger *slog.Logger) error {
	waitCtx, cancel := context.WithTimeout(ctx, maxHoldWait)
	defer cancel()
	for _, h := range hs {
		if h.wait == nil {
			continue
		}
		err := h.wait(waitCtx)
		if err == nil {
			continue
		}
		if ctx.Err() != nil {
			return err
		}
		logger.Debug("the scrub no longer waits for a hold", "hold", h.name, "error", err)
		if waitCtx.Err() != nil {
			break
		}
	}
	return nil
}

// runningReads lets Prune wait for running reads, which may still need the entries that Prune is about to delete. Readers take no
// lock. There are two epochs, and a reader is counted in the epoch in which it entered. runningReads.pass switches epochs, and
// waits until the old epoch has no readers.
type runningReads struct {
	mu      wait.Mutex // serializes calls of runningReads.pass
	epoch   atomic.Uint32
	readers [2]atomic.Int64
	drained atomic.Pointer[chan struct{}]
}

// ticket says in which of the two epochs a reader is counted: 1 or 2. Zero means that the reader is not counted.
type ticket uint32

func (r *runningReads) enter() ticket {
	for {
		e := r.epoch.Load()
		t := ticket(e&1) + 1
		r.readers[t-1].Add(1)
		if r.epoch.Load() == e {
			return t
		}
		r.leave(t)
	}
}

func (r *runningReads) leave(t ticket) {
	if t == 0 || r.readers[t-1].Add(-1) > 0 {
		return
	}
	if c := r.drained.Load(); c != nil {
		select {
		case *c <- struct{}{}:
		default:
		}
	}
}

// pass waits until every reader that entered before the call has left, or ctx ends.
func (r *runningReads) pass(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := make(chan struct{}, 1)
	r.drained.Store(&c)
	defer r.drained.Store(nil)
	// The two counters are used alternately. If an earlier call was cancelled, the next epoch's counter may still count old readers.
	// Wait for those readers before switching.
	if err := r.drain(ctx, c, (r.epoch.Load()+1)&1); err != nil {
		return err
	}
	old := r.epoch.Add(1) - 1
	return r.drain(ctx, c, old&1)
}

func (r *runningReads) drain(ctx context.Context, c chan struct{}, epoch uint32) error {
	for r.readers[epoch].Load() > 0 {
		select {
		case <-c:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}
