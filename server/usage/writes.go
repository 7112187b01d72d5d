package usage

import (
	"cmp"
	"hash/maphash"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/kube"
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
func groupOf(key string) string { return clip(kube.GroupOf(key)) }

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

// sketchKeys is the capacity of a sketch.
const sketchKeys = 128

var keySeed = maphash.MakeSeed()

// sketch finds the hottest keys of one period (Misra and Gries, "Finding repeated elements", 1982). When a new key finds no room,
// a round takes one credit from every key, and drops those that have none left.
//
// A round uses up sketchKeys+1 changes. So after n changes there were at most n/(sketchKeys+1) rounds. A key misses at most one
// change for each round before it got its place.
type sketch struct {
	keys   []hotKey
	places map[uint64]int // by hash, because keys may be long
	rounds int64
}

type hotKey struct {
	hash uint64
	key  string
	cut  bool
	// missed is the number of rounds before the key got its place. Its credit is writes + missed - sketch.rounds.
	writes, missed, bytes int64
	first, last, revision int64
	managers              *tally
}

// count counts a change. It returns the key's counters, or nil if there was no room. They are valid until the next call.
func (s *sketch) count(e *mvcc.Event, now int64) *hotKey {
	hash := maphash.String(keySeed, e.Key)
	i, ok := s.places[hash]
	if !ok {
		if i = len(s.keys); i == sketchKeys {
			s.round()
			return nil
		}
		if s.places == nil {
			s.places = map[uint64]int{}
		}
		s.places[hash] = i
		s.keys = append(s.keys, hotKey{hash: hash, key: detach(clip(e.Key), e.Key), cut: len(e.Key) > maxName, missed: s.rounds, first: now})
	}
	k := &s.keys[i]
	k.writes, k.bytes, k.last, k.revision = k.writes+1, k.bytes+int64(len(e.Key))+int64(e.Size), now, e.Main
	return k
}

func (s *sketch) round() {
	s.rounds++
	s.keys = slices.DeleteFunc(s.keys, func(k hotKey) bool { return k.writes+k.missed <= s.rounds })
	clear(s.places)
	for i := range s.keys {
		s.places[s.keys[i].hash] = i
	}
}

// copy returns a sketch that can be read, and shares nothing with s that changes.
func (s sketch) copy() sketch {
	c := sketch{keys: slices.Clone(s.keys), rounds: s.rounds}
	for i := range c.keys {
		if k := &c.keys[i]; k.managers != nil {
			managers := *k.managers
			k.managers = &managers
		}
	}
	return c
}

// mergeSketches adds up the sketches of consecutive periods. It returns the hottest key first, and the number of rounds.
func mergeSketches(sketches []sketch) (keys []*hotKey, rounds int64) {
	sums := map[uint64]*hotKey{}
	for _, s := range sketches {
		rounds += s.rounds
		for _, k := range s.keys {
			sum := sums[k.hash]
			if sum == nil {
				sum = &hotKey{key: k.key, cut: k.cut, first: k.first, managers: new(tally)}
				sums[k.hash] = sum
			}
			sum.writes, sum.bytes, sum.last, sum.revision = sum.writes+k.writes, sum.bytes+k.bytes, k.last, k.revision
			sum.missed -= s.rounds - k.missed // the rounds that the key was present for
			sum.managers.merge(k.managers)
		}
	}
	for _, sum := range sums {
		sum.missed += rounds
	}
	return slices.SortedFunc(maps.Values(sums), func(a, b *hotKey) int {
		return cmp.Or(cmp.Compare(b.writes, a.writes), cmp.Compare(a.key, b.key))
	}), rounds
}

func reportHotKeys(resp *usagepb.ActivityResponse, q *activityQuery, sketches []sketch) {
	keys, rounds := mergeSketches(sketches)
	if !q.viewer.restricted {
		resp.HotKeyError = rounds
	}
	for _, k := range keys {
		if q.full(len(resp.HotKeys)) {
			break
		}
		if !strings.HasPrefix(k.key, string(q.Prefix)) || !q.viewer.reads(k.key) || k.cut && !q.viewer.readsAll(k.key) {
			continue
		}
		m := &usagepb.HotKey{
			Key: q.viewer.describeKey(k.key), Writes: k.writes, Bytes: k.bytes,
			FirstUnixMs: k.first, LastUnixMs: k.last, ModRevision: k.revision, Managers: k.managers.message(),
		}
		if m.Key.Cut = k.cut; !q.viewer.restricted {
			m.Error = k.missed
		}
		resp.HotKeys = append(resp.HotKeys, m)
	}
}

const (
	// A tally takes its first freeSamples at once, and then one in sampleEveryMS.
	freeSamples   = 8
	sampleEveryMS = 100
	// workPerSecond limits the samples of a store. A sample costs sampleWork, plus the bytes that may be read for it.
	workPerSecond = 1 << 20
	sampleWork    = 2 << 10
	// staleAfterMS is the age at which a manager's time cannot be that of the write. It allows for clocks that differ.
	staleAfterMS = 10_000

	maxManagers    = 6
	maxManagerName = 128 // Kubernetes' own limit
)

// sampler limits the time that the commit loop spends on reading values.
type sampler struct{ second, work int64 }

// offer adds a value to the tally at t if a sample is due. It makes the tally if there is none.
func (s *sampler) offer(t **tally, value []byte, now int64) {
	if *t != nil && (*t).sampled >= freeSamples && (*t).tick == now/sampleEveryMS {
		return
	}
	if s.second != now/1000 {
		*s = sampler{second: now / 1000}
	}
	if s.work >= workPerSecond {
		return
	}
	s.work += sampleWork + int64(kube.LatestManagerWork(value))
	if *t == nil {
		*t = new(tally)
	}
	(*t).add(value, now)
}

// tally counts the field managers of some sampled values.
type tally struct {
	sampled, encrypted, without, others int64
	tick                                int64 // of the last sample
	managers                            [maxManagers]managerCount
}

type managerCount struct {
	name               string
	samples, uncertain int64
}

func (t *tally) add(value []byte, now int64) {
	t.sampled, t.tick = t.sampled+1, now/sampleEveryMS
	if kube.Encrypted(value) {
		t.encrypted++
		return
	}
	latest, ok := kube.LatestManager(value)
	if !ok {
		t.without++
		return
	}
	m := managerCount{name: string(latest.Manager[:min(len(latest.Manager), maxManagerName)]), samples: 1}
	if latest.Tied || latest.Unix < (now-staleAfterMS)/1000 {
		m.uncertain = 1
	}
	t.count(m)
}

// count adds to a manager. If there is no room, the rarest manager moves to t.others.
func (t *tally) count(m managerCount) {
	rarest := &t.managers[0]
	for i := range t.managers {
		have := &t.managers[i]
		if have.name == m.name {
			have.samples, have.uncertain = have.samples+m.samples, have.uncertain+m.uncertain
			return
		}
		if have.samples < rarest.samples {
			rarest = have
		}
	}
	t.others += rarest.samples
	*rarest = m
}

// merge adds o, which may be nil.
func (t *tally) merge(o *tally) {
	if o == nil {
		return
	}
	t.sampled, t.encrypted, t.without, t.others = t.sampled+o.sampled, t.encrypted+o.encrypted, t.without+o.without, t.others+o.others
	for _, m := range o.managers {
		if m.samples > 0 {
			t.count(m)
		}
	}
}

func (t *tally) message() *usagepb.Managers {
	m := &usagepb.Managers{Sampled: t.sampled, Encrypted: t.encrypted, Without: t.without, Others: t.others}
	for _, c := range t.managers {
		if c.samples > 0 {
			m.Managers = append(m.Managers, &usagepb.Manager{Name: []byte(c.name), Samples: c.samples, Uncertain: c.uncertain})
		}
	}
	slices.SortFunc(m.Managers, func(a, b *usagepb.Manager) int {
		return cmp.Or(cmp.Compare(b.Samples, a.Samples), slices.Compare(a.Name, b.Name))
	})
	return m
}
