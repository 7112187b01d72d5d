package usage

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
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

// Time is in Unix milliseconds. Graphs have slots, and sums have periods. Both are numbered from the epoch, so all servers agree on them.
const (
	slotMS   = 5_000
	periodMS = 30_000
	keptMS   = 300_000

	periods = keptMS/periodMS + 1 // the current one is incomplete
	slots   = periods * periodMS / slotMS
)

// cell is an element of a ring. It holds the value of slot or period n.
type cell[V any] struct {
	n     int64
	value V
}

// current returns the value of slot or period n for writing. It replaces the value that had this place in the ring before.
func current[V any](ring []cell[V], n int64) *V {
	c := &ring[uint64(n)%uint64(len(ring))]
	if c.n != n {
		*c = cell[V]{n: n}
	}
	return &c.value
}

// valueAt returns the value of slot or period n, or the zero value.
func valueAt[V any](ring []cell[V], n int64) (v V) {
	if c := &ring[uint64(n)%uint64(len(ring))]; c.n == n {
		return c.value
	}
	return v
}

// window is the time from the beginning of a period until now.
type window struct{ from, now int64 }

func windowOf(now, length int64) window {
	return window{from: (now - min(length, keptMS)) / periodMS * periodMS, now: now}
}

// each yields the numbers of the window's slots or periods, which have the given length.
func (w window) each(length int64) func(func(int64) bool) {
	return func(yield func(int64) bool) {
		for n := w.from / length; n <= w.now/length && yield(n); n++ {
		}
	}
}

// maxRows is the capacity of a table.
const maxRows = 256

// candidates is the number of rows among which a full table chooses the one to replace.
const candidates = 8

// table has the counters of the busiest keys. A full table replaces the least busy of the next few rows. So a new row stays for at
// least maxRows/candidates replacements, and a busy key gets in even during a flood of rare ones.
type table[K comparable, V any] struct {
	byKey map[K]*row[K, V]
	rows  []*row[K, V]
	hand  int
	last  *row[K, V] // found last; comparing its key is cheaper than hashing
}

type row[K comparable, V any] struct {
	key K
	// uses counts the lookups. It halves with each period after the given one.
	uses, period int64
	value        V
}

func (r *row[K, V]) usesIn(period int64) int64 { return r.uses >> max(period-r.period, 0) }

// find returns the counters of a key, or nil.
func (t *table[K, V]) find(key K, period int64) *V {
	r := t.last
	if r == nil || r.key != key {
		if r = t.byKey[key]; r == nil {
			return nil
		}
		t.last = r
	}
	r.uses, r.period = r.usesIn(period)+1, period
	return &r.value
}

// insert returns zero counters for a key that the table does not have.
func (t *table[K, V]) insert(key K, period int64) *V {
	var r *row[K, V]
	if len(t.rows) < maxRows {
		r = new(row[K, V])
		t.rows = append(t.rows, r)
	} else {
		for _, c := range t.rows[t.hand : t.hand+candidates] {
			if r == nil || c.usesIn(period) < r.usesIn(period) {
				r = c
			}
		}
		t.hand = (t.hand + candidates) % maxRows
		delete(t.byKey, r.key)
	}
	if t.byKey == nil {
		t.byKey = map[K]*row[K, V]{}
	}
	*r = row[K, V]{key: key, uses: 1, period: period}
	t.byKey[key] = r
	return &r.value
}

// maxName is the number of bytes that the counters keep of a key, a prefix or a name.
const maxName = 512

func clip(name string) string { return name[:min(len(name), maxName)] }

// detach returns part, which is a beginning of key. The result does not keep a long key in memory.
func detach(part, key string) string {
	if len(key) > maxName {
		return strings.Clone(part)
	}
	return part
}

// Client identifies the maker of a call.
type Client struct {
	// User is empty if the client has not logged in.
	User string
	Origin
}

func (c Client) clipped() Client {
	c.User, c.Certificate = clip(c.User), clip(c.Certificate)
	return c
}

// Traffic is what a client has asked for. The message ClientUsage describes the fields.
type Traffic struct{ Requests, Writes, WrittenBytes, ReadBytes int64 }

func (t *Traffic) add(o Traffic) {
	t.Requests, t.Writes, t.WrittenBytes, t.ReadBytes = t.Requests+o.Requests, t.Writes+o.Writes, t.WrittenBytes+o.WrittenBytes, t.ReadBytes+o.ReadBytes
}

type trafficRing [periods]cell[Traffic]

func (r *trafficRing) sum(w window) (sum Traffic) {
	for period := range w.each(periodMS) {
		sum.add(valueAt(r[:], period))
	}
	return sum
}

// clients counts the calls of this server's clients.
type clients struct {
	mu      sync.Mutex
	recent  *recentClients // nil while idle
	streams map[*Stream]struct{}
	ever    Traffic
}

type recentClients struct {
	total trafficRing
	each  table[Client, trafficRing]
}

// Called counts a call that ended at the given time.
func (c *Counters) Called(who Client, t Traffic, at time.Time) {
	if c.machine.Clock != nil { // the caller has read the system's clock
		at = c.machine.Now()
	}
	now := at.UnixMilli()
	c.use(now)
	c.clients.count(who, t, now/periodMS)
}

func (c *clients) count(who Client, t Traffic, period int64) {
	who = who.clipped()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.recent == nil {
		c.recent = new(recentClients)
	}
	ring := c.recent.each.find(who, period)
	if ring == nil {
		who.User, who.Certificate = strings.Clone(who.User), strings.Clone(who.Certificate)
		ring = c.recent.each.insert(who, period)
	}
	current(ring[:], period).add(t)
	current(c.recent.total[:], period).add(t)
	c.ever.add(t)
}

// Total returns all that was counted so far.
func (c *Counters) Total() Traffic {
	c.clients.mu.Lock()
	defer c.clients.mu.Unlock()
	return c.clients.ever
}

func (c *clients) forget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recent = nil
}

// Stream counts the traffic of one open stream. It collects a period's traffic by itself, so that an event for many watchers does
// not make them wait for one lock.
type Stream struct {
	counters *Counters

	mu      sync.Mutex // taken before clients.mu
	who     Client
	watches int64
	period  int64
	pending Traffic
}

// OpenStream begins to count a stream. The caller must close the result.
func (c *Counters) OpenStream(who Client) *Stream {
	s := &Stream{counters: c, who: who}
	c.clients.mu.Lock()
	defer c.clients.mu.Unlock()
	if c.clients.streams == nil {
		c.clients.streams = map[*Stream]struct{}{}
	}
	c.clients.streams[s] = struct{}{}
	return s
}

// Add counts traffic.
func (s *Stream) Add(t Traffic) {
	now := s.counters.unixMS()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.period != now/periodMS {
		s.flush(now)
		s.period = now / periodMS
	}
	s.pending.add(t)
}

// SetWatches sets the number of the stream's open watches.
func (s *Stream) SetWatches(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watches = int64(n)
}

// flush passes the pending traffic on, unless it is too old to be reported. s.mu must be held.
func (s *Stream) flush(now int64) {
	if s.pending != (Traffic{}) && s.period > now/periodMS-periods {
		s.counters.use(now)
		s.counters.clients.count(s.who, s.pending, s.period)
	}
	s.pending = Traffic{}
}

// Close ends the stream and its watches.
func (s *Stream) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.flush(s.counters.unixMS())
	c := &s.counters.clients
	c.mu.Lock()
	defer c.mu.Unlock()
	if delete(c.streams, s); len(c.streams) == 0 {
		c.streams = nil
	}
}

type clientSum struct {
	who Client
	Traffic
	watches int64
}

// sums returns the traffic and the watches of each known client, and the traffic of all clients.
func (c *clients) sums(w window) (each map[Client]*clientSum, total Traffic) {
	each = map[Client]*clientSum{}
	of := func(who Client) *clientSum {
		if each[who] == nil {
			each[who] = &clientSum{who: who}
		}
		return each[who]
	}
	c.mu.Lock()
	streams := slices.Collect(maps.Keys(c.streams))
	c.mu.Unlock()
	for _, s := range streams {
		s.mu.Lock()
		if s.flush(w.now); s.watches > 0 {
			of(s.who.clipped()).watches += s.watches
		}
		s.mu.Unlock()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.recent == nil {
		return each, total
	}
	for _, r := range c.recent.each.rows {
		if t := r.value.sum(w); t != (Traffic{}) {
			of(r.key).Traffic = t
		}
	}
	return each, c.recent.total.sum(w)
}

func (c *clients) report(resp *usagepb.ActivityResponse, q *activityQuery) {
	each, total := c.sums(q.window)
	var other clientSum
	if !q.viewer.restricted {
		other.Traffic = total
		for _, s := range each {
			other.add(Traffic{-s.Requests, -s.Writes, -s.WrittenBytes, -s.ReadBytes})
		}
	}
	for _, s := range slices.SortedFunc(maps.Values(each), busierClient) {
		switch {
		case !q.viewer.seesUser(s.who.User):
		case q.full(len(resp.Clients)), len(resp.Clients) == maxRows:
			other.add(s.Traffic)
			other.watches += s.watches
		default:
			m := s.message()
			if m.Address = "unix"; s.who.Address.IsValid() {
				m.Address = s.who.Address.String()
			}
			resp.Clients = append(resp.Clients, m)
		}
	}
	resp.OtherClients = other.message()
}

func busierClient(a, b *clientSum) int {
	return cmp.Or(cmp.Compare(b.Requests, a.Requests), cmp.Compare(b.ReadBytes, a.ReadBytes), cmp.Compare(b.watches, a.watches),
		cmp.Compare(a.who.User, b.who.User), cmp.Compare(a.who.Certificate, b.who.Certificate), a.who.Address.Compare(b.who.Address))
}

func (s *clientSum) message() *usagepb.ClientUsage {
	return &usagepb.ClientUsage{
		User: []byte(s.who.User), Certificate: []byte(s.who.Certificate),
		Requests: s.Requests, Writes: s.Writes, WrittenBytes: s.WrittenBytes, ReadBytes: s.ReadBytes, Watches: s.watches,
	}
}
