package usage

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/node/origin"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// Client identifies the maker of a call.
type Client struct {
	// User is empty if the client has not logged in.
	User string
	origin.Origin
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
