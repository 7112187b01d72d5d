package lessor

import (
	"container/heap"
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Resting
//
// Downtime usually does not count, because clients could not renew. But a server that is stopped for lack of clients has locked nobody
// out. It leaves an mvcc.Rest in the log, and the next server that starts charges the leases with the time since then.
//
//   - A lease never ends early. Its time is measured before the clock is read, and is rounded up.
//   - A Rest does not stay in the log while a server has clients, or a crash of that server would count as rest. A running server
//     removes each Rest that it sees. Only a server that stops after it can leave another. So the last server decides.
//   - A lease is charged once. Charging writes an entry for it, or revokes it, on the condition that it has no newer entry. That
//     entry lies beyond Rest.Upto. So several servers may wake at once, and each may crash at any point.

// maxExact limits Rest.Left. The other leases have only checkpoints in whole seconds, so each rest may extend them by two seconds.
const maxExact = 1000

// Rest is called instead of Stop, to let the leases run on while no server runs. Run must have returned, and no renewal may be under way.
// The argument reads the clock that all servers of the store share.
func (l *Lessor) Rest(ctx context.Context, clock func() (time.Time, error)) error {
	ix, err := l.store.Linearizable(ctx)
	if err != nil || l.count() == 0 {
		return err
	}
	l.charge(ix.Rest(), 0)
	if err := l.record(ctx, true); err != nil {
		return err
	}
	r := l.describe()
	now, err := clock()
	if err != nil {
		return err
	}
	r.Since = now.UnixMilli() + 1
	_, err = l.store.Do(ctx, r, 0)
	return err
}

// describe returns a Rest without its time.
func (l *Lessor) describe() *mvcc.Rest {
	ix := l.store.Index()
	l.mu.Lock()
	defer l.mu.Unlock()
	r := &mvcc.Rest{Upto: ix.End.Position, Left: map[int64]int64{}}
	soonest := slices.SortedFunc(slices.Values(l.queue), func(a, b *lease) int { return a.deadline.Compare(b.deadline) })
	for _, le := range soonest[:min(len(soonest), maxExact)] {
		// The index may have a renewal that Changed has not reported yet.
		if granted := ix.Lease(le.id); granted != nil && granted.Entry() == le.entry {
			r.Left[le.id] = max(time.Until(le.deadline).Milliseconds()+1, 0)
		}
	}
	return r
}

// Wake ends a rest, if the log has one. It revokes the leases that have run out meanwhile, and shortens the others. Call it before Run, and
// before any client is served. If it fails, Run may still be called, and does what is left.
func (l *Lessor) Wake(ctx context.Context, clock func() (time.Time, error)) error {
	if l.opts.Frozen {
		return nil
	}
	r := l.store.Index().Rest()
	if r == nil {
		l.charge(nil, 0) // another server may have ended the rest since Attach
		return nil
	}
	now, err := clock()
	if err != nil {
		return err
	}
	lasted := max(now.Sub(time.UnixMilli(r.Since)), 0)
	if walltime.Undated(r.Since, now.UnixMilli()) {
		lasted = 0 // the clock was set meanwhile, and the jump must not end leases early
	}
	l.charge(r, lasted)
	for woken := time.Now(); ; {
		due := l.expiredBy(woken)
		if len(due) == 0 {
			break
		}
		if err := l.revoke(ctx, due); err != nil {
			return err
		}
	}
	if err := l.record(ctx, true); err != nil {
		return err
	}
	// Remove the Rest only after all leases are charged. After a crash in between, the next server charges the others.
	_, err = l.store.Do(ctx, &mvcc.Rest{Upto: r.Upto}, 0)
	return err
}

// charge shortens each lease to the time that the log has for it. The leases that r covers also lose the time for which it has lasted.
// r may be nil.
func (l *Lessor) charge(r *mvcc.Rest, lasted time.Duration) {
	ix := l.store.Index()
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, le := range l.leases {
		entry, left := le.entry, le.recorded
		if granted := ix.Lease(le.id); granted != nil && granted.Entry() > entry { // Changed has not reported it yet
			entry, left = granted.Entry(), recordedTTL(granted)
		}
		if r != nil && entry <= r.Upto {
			if exact, ok := r.Left[le.id]; ok {
				left = time.Duration(exact) * time.Millisecond
			}
			left -= lasted
		}
		if deadline := now.Add(left); deadline.Before(le.deadline) {
			le.deadline = deadline
		}
	}
	heap.Init(&l.queue)
}

// refuseRest removes the Rest of another server, so that a later crash of this one does not count as rest. The other server may have known
// the deadlines better.
func (l *Lessor) refuseRest(ctx context.Context) error {
	r := l.store.Index().Rest()
	if r == nil || !l.Counting() {
		return nil
	}
	l.charge(r, 0)
	_, err := l.store.Do(ctx, &mvcc.Rest{Upto: r.Upto}, 0)
	return err
}
