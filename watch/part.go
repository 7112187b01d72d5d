package watch

import "github.com/keelson-io/keelson/sqllog/mvcc"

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
