package usage

import (
	"cmp"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// writes counts the changes of keys.
type writes struct {
	mu     sync.Mutex
	recent *recentWrites // nil while idle
	labels labels
	// compactedAt is the time of the last compaction, and compactedBefore that of the one before it.
	compactedAt, compactedBefore int64
}

type recentWrites struct {
	total    series
	prefixes table[string, prefixCounts]
	hot      [periods]cell[sketch]
	sampler  sampler
}

type prefixCounts struct {
	series   series
	managers [periods]cell[*tally]
}

type series [slots]cell[writeCounts]

type writeCounts struct {
	writes, bytes, newKeys, deletes int64
	// live is the change in the size of the live keys and values.
	live int64
}

func (c *writeCounts) add(o writeCounts) {
	c.writes, c.bytes, c.newKeys, c.deletes, c.live = c.writes+o.writes, c.bytes+o.bytes, c.newKeys+o.newKeys, c.deletes+o.deletes, c.live+o.live
}

func countsOf(e *mvcc.Event) writeCounts {
	c := writeCounts{writes: 1, bytes: int64(len(e.Key)) + int64(e.Size), live: int64(e.Size - e.Prev().Size)}
	switch e.Count {
	case 0:
		c.deletes, c.live = 1, c.live-int64(len(e.Key))
	case 1:
		c.newKeys, c.live = 1, c.bytes
	}
	return c
}

func (s *series) sum(w window) (sum writeCounts) {
	for slot := range w.each(slotMS) {
		sum.add(valueAt(s[:], slot))
	}
	return sum
}

// groupOf returns the prefix under which a key is counted.
func groupOf(key string) string { return clip(keyspace.Group(key)) }

func (w *writes) count(events []*mvcc.Event, now int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.recent == nil {
		w.recent = new(recentWrites)
	}
	r, slot, period := w.recent, now/slotMS, now/periodMS
	total, hot := current(r.total[:], slot), current(r.hot[:], period)
	for i, e := range events {
		counts, group := countsOf(e), groupOf(e.Key)
		total.add(counts)
		w.labels.count(group, counts.bytes)
		p := r.prefixes.find(group, period)
		if p == nil {
			p = r.prefixes.insert(detach(group, e.Key), period)
		}
		current(p.series[:], slot).add(counts)
		if !e.Tombstone() {
			r.sampler.offer(current(p.managers[:], period), e.Value, now)
		}
		alone := e.Sub == 0 && (i+1 == len(events) || events[i+1].Main != e.Main)
		if e.Count > 1 || e.Tombstone() && alone {
			// The first change is not sampled, because most keys have no second one.
			if k := hot.count(e, now); k != nil && k.writes > 1 && !e.Tombstone() {
				r.sampler.offer(&k.managers, e.Value, now)
			}
		}
	}
}

func (w *writes) compacted(now int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.compactedAt, w.compactedBefore = now, w.compactedAt
}

func (w *writes) forget() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.recent = nil
}

// prefixCopy has the counters of a prefix, for use outside the lock.
type prefixCopy struct {
	prefix   string
	series   series
	sum      writeCounts
	managers tally
}

// writesCopy has the counters of a window, for use outside the lock.
type writesCopy struct {
	total    series
	prefixes []*prefixCopy
	hot      []sketch
}

func (w *writes) copy(in window) *writesCopy {
	c := new(writesCopy)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.recent == nil {
		return c
	}
	c.total = w.recent.total
	for _, r := range w.recent.prefixes.rows {
		if r.period <= in.now/periodMS-periods {
			continue
		}
		p := &prefixCopy{prefix: r.key, series: r.value.series}
		for period := range in.each(periodMS) {
			p.managers.merge(valueAt(r.value.managers[:], period))
		}
		c.prefixes = append(c.prefixes, p)
	}
	for period := range in.each(periodMS) {
		c.hot = append(c.hot, valueAt(w.recent.hot[:], period).copy())
	}
	return c
}

// busiest returns the prefixes with the most writes in the window first.
func (c *writesCopy) busiest(in window) []*prefixCopy {
	for _, p := range c.prefixes {
		p.sum = p.series.sum(in)
	}
	slices.SortFunc(c.prefixes, func(a, b *prefixCopy) int {
		return cmp.Or(cmp.Compare(b.sum.writes, a.sum.writes), cmp.Compare(a.prefix, b.prefix))
	})
	return c.prefixes
}

// report fills in the prefixes and their totals. The graphs cover the window "shown".
func (c *writesCopy) report(resp *usagepb.ActivityResponse, q *activityQuery, shown window) {
	var visible series
	selected := string(q.Prefix)
	var listed []*prefixCopy
	for _, p := range c.busiest(q.window) {
		if !q.viewer.readsAll(p.prefix) {
			continue
		}
		visible.add(&p.series, q.window.now, 1)
		if q.full(len(resp.Prefixes)) || !strings.HasPrefix(p.prefix, selected) && !strings.HasPrefix(selected, p.prefix) {
			continue
		}
		if p.prefix == "" && strings.Contains(selected, "/") { // the group of the keys without a slash
			continue
		}
		listed = append(listed, p)
		row := p.series.message(q.window, shown)
		row.Group, row.Managers = q.viewer.describePrefix(p.prefix), p.managers.message()
		row.Group.Cut = len(p.prefix) == maxName
		resp.Prefixes = append(resp.Prefixes, row)
	}
	if !q.viewer.restricted {
		visible = c.total
	}
	resp.Total = visible.message(q.window, shown)
	for _, p := range listed {
		visible.add(&p.series, q.window.now, -1)
	}
	resp.Other = visible.message(q.window, shown)
}

// add adds the slots of o, multiplied by sign.
func (s *series) add(o *series, now, sign int64) {
	for slot := range windowOf(now, keptMS).each(slotMS) {
		c := valueAt(o[:], slot)
		current(s[:], slot).add(writeCounts{sign * c.writes, sign * c.bytes, sign * c.newKeys, sign * c.deletes, sign * c.live})
	}
}

func (s *series) message(summed, shown window) *usagepb.PrefixWrites {
	sum := s.sum(summed)
	m := &usagepb.PrefixWrites{Writes: sum.writes, Bytes: sum.bytes, NewKeys: sum.newKeys, Deletes: sum.deletes}
	for slot := range shown.each(slotMS) {
		c := valueAt(s[:], slot)
		m.WritesSeries, m.BytesSeries = append(m.WritesSeries, c.writes), append(m.BytesSeries, c.bytes)
	}
	return m
}
