package watch

import (
	"context"
	"errors"
	"iter"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Catching up from the index
//
// A scan of the log reads the changes of all keys. But the index knows each key's versions. So the hub looks up the events of a narrow
// range there, and reads only their values. These rules keep a lookup from skipping an event or splitting a revision:
//
//   - An index has every change from its compact revision on, tombstones included, and never changes. A lookup uses one index, and
//     serves only watchers whose next revision is not compacted in that index. So no compaction or reload can hide an event from it.
//   - A part has every event that its watchers want, from their next revisions up to part.upTo. It is queued with all its values,
//     or not at all (cancel.go has the exception). A watcher's next revision advances only when its events of the part are queued, and
//     then to part.upTo+1.
//
// A lookup leaves its watchers lagging. Hub.sync hands them over to the live events, as it does after a scan.

// pastReader is a Source that allows lookups. With any other Source, the hub always scans the log.
type pastReader interface {
	// PastValues is like Source.Values. When it returns, Source.Index has the compactions of other servers too. With
	// *drivers.DamagedValues it returns the intact values.
	PastValues(ctx context.Context, positions []int64) ([][]byte, error)
}

// lookupLimits decide when the hub uses a lookup, and bound its memory.
type lookupLimits struct {
	// keys is the most keys that a narrow range may have. A lookup visits them all, even those that have not changed.
	keys int
	// cost is about how many entries a scan reads in the time that a lookup needs for one event.
	cost int64
	// A part ends at the first revision boundary after one of these limits is reached.
	events, bytes int
}

var defaultLookupLimits = lookupLimits{keys: 1000, cost: 3, events: 1000, bytes: 1 << 20}

// starts returns the earliest revision that the watchers need of each range.
func starts(group []*watcher) map[mvcc.Range]int64 {
	from := make(map[mvcc.Range]int64, len(group))
	for _, w := range group {
		if rev, ok := from[w.Range]; !ok || w.next < rev {
			from[w.Range] = w.next
		}
	}
	return from
}

// divide separates the watchers that a lookup serves best from those that need a scan. A range is narrow if it has few keys, and its
// lookup costs less than a scan. One scan serves any number of ranges, so the narrow ranges must cost less together too.
func (h *Hub) divide(ix *mvcc.Index, group []*watcher) (narrow, wide []*watcher) {
	if h.past == nil {
		return nil, group
	}
	cheaper := func(changes, from int64) bool { return changes*h.limits.cost <= ix.End.Position-ix.Before(from) }
	isNarrow := make(map[mvcc.Range]bool)
	total, earliest := int64(0), ix.Rev
	for r, from := range starts(group) {
		if changes, ok := ix.CountChanges(r, from, h.limits.keys); ok && cheaper(changes, from) {
			isNarrow[r], total, earliest = true, total+changes, min(earliest, from)
		}
	}
	if !cheaper(total, earliest) {
		return nil, group
	}
	for _, w := range group {
		if isNarrow[w.Range] {
			narrow = append(narrow, w)
		} else {
			wide = append(wide, w)
		}
	}
	return narrow, wide
}

// lookUp queues the group's events up to a revision, from the index. A watcher leaves the group if it is cancelled or its stream fills up.
func (h *Hub) lookUp(ctx context.Context, ix *mvcc.Index, upTo int64, group []*watcher) error {
	for len(group) > 0 {
		size := len(group)
		for p, events := range h.parts(ix, upTo, group) {
			err := h.fetch(ctx, p, events)
			compact := h.store.Index().Compact
			// A value is scrubbed only after a compaction above its revision. So if a value is gone, the store has a higher compact revision
			// than this index, and the watchers can be cancelled or served from a newer index. Otherwise their streams fail.
			if errors.Is(err, drivers.ErrScrubbed) && compact > ix.Compact {
				return nil // the watchers still lag, so Hub.pick finds them again
			}
			if err != nil {
				return err
			}
			if group = h.deliver(h.dropCompacted(group, compact), p); p.upTo == upTo {
				return nil
			}
			if len(group) < size {
				break // go on without the keys of the watchers that have left
			}
		}
	}
	return nil
}

// parts yields the group's events in parts, each with a list of its events. They have no values yet. The last part ends at the given
// revision, and may be empty.
func (h *Hub) parts(ix *mvcc.Index, upTo int64, group []*watcher) iter.Seq2[*part, []*mvcc.Event] {
	return func(yield func(*part, []*mvcc.Event) bool) {
		ranges, p, bytes := rangesOf(group), newPart(), 0
		var events []*mvcc.Event
		for e := range ix.Changes(starts(group)) {
			if e.Main > upTo {
				break
			}
			if n := len(events); (n >= h.limits.events || bytes >= h.limits.bytes) && e.Main > events[n-1].Main {
				if p.upTo = e.Main - 1; !yield(p, events) {
					return
				}
				p, events, bytes = newPart(), nil, 0
			}
			if p.add(e, ranges) {
				events, bytes = append(events, e), bytes+len(e.Key)+int(e.Size)
			}
		}
		p.upTo = upTo
		yield(p, events)
	}
}

// fetch sets the values of the events of p, and notes in p which of them are damaged.
func (h *Hub) fetch(ctx context.Context, p *part, events []*mvcc.Event) error {
	var positions []int64
	for _, e := range events {
		if e.Size > 0 {
			positions = append(positions, e.Position)
		}
	}
	values, err := h.past.PastValues(ctx, positions)
	if bad, ok := errors.AsType[*drivers.DamagedValues](err); ok && values != nil {
		p.damaged = bad.Positions
	} else if err != nil {
		return err
	}
	for _, e := range events {
		if e.Size > 0 {
			e.Value, values = values[0], values[1:]
		}
	}
	return nil
}

// part holds the past events of some whole revisions, sorted by watched range. Hub.Run builds a part without a lock, in a scan or a lookup.
type part struct {
	// The part has every event that its watchers want, from their next revisions up to this one.
	upTo   int64
	events map[mvcc.Range][]*Event // ranges that overlap share their events
	// damaged has the positions of the events that lack their values, in ascending order.
	damaged []int64
}

func newPart() *part { return &part{events: make(map[mvcc.Range][]*Event)} }

// add adds a change to the ranges in which it is wanted, and reports whether there are any. The ranges come from rangesOf.
func (p *part) add(c *mvcc.Event, ranges *intervals) (wanted bool) {
	e := &Event{Event: c}
	ranges.find(e.Key, func(w *watcher) {
		if w.wants(e) {
			p.events[w.Range], wanted = append(p.events[w.Range], e), true
		}
	})
	return wanted
}

// rangesOf returns a stand-in for each range that the group watches. A stand-in is a watcher without a stream. It wants every event that
// any watcher of its range wants.
func rangesOf(group []*watcher) *intervals {
	ranges, standIns := new(intervals), make(map[mvcc.Range]*watcher)
	for _, w := range group {
		s := standIns[w.Range]
		if s == nil {
			s = &watcher{Request: w.Request, next: w.next}
			standIns[w.Range] = s
			ranges.add(s)
		}
		s.next, s.NoPut, s.NoDelete = min(s.next, w.next), s.NoPut && w.NoPut, s.NoDelete && w.NoDelete
	}
	return ranges
}
