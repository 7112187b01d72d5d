// Package metrics exports a server's metrics under etcd's names, so etcd's dashboards and alerts work.
// testdata/etcd.txt lists every etcd metric, with a reason for each omitted one.
//
// A call is counted on the member that the client contacted. For a forwarded call, the leader counts only the effects,
// such as a learner promotion.
//
// # Cost
//
// Counting a request takes a few atomic additions and two map lookups (method and client version). No label is formatted.
// A lock is taken only for a learner promotion, or for a client version that has no label of its own.
// The commit loop adds one lookup and two additions per request (see Applied).
// Figures from the store, the watch hub and the log are read only at scrape time.
//
// Network bytes are counted at each read or write of a connection, for both clients and members (server/peer).
// Under load that is cheaper than counting per message. Unlike etcd's figures, the counts include HTTP/2 framing.
//
// # Labels
//
// Label values come from closed sets: the services' methods, gRPC's codes, at most 16 client versions and at most 64 member IDs.
// Client versions beyond the limit of 16 are counted under the label value "unknown".
//
// # Concurrency
//
// Register must be called only once. All other methods may be called concurrently.
package metrics

import (
	"context"
	"math/bits"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options say what is counted.
type Options struct {
	// SlowApply is the duration above which an append counts as slow: --warning-apply-duration.
	SlowApply time.Duration
	// Extensive adds histograms of the RPCs: --metrics=extensive.
	Extensive bool
}

// Metrics counts what a server does.
type Metrics struct {
	opts    Options
	calls   calls
	clients *clients

	received, sent atomic.Uint64 // bytes

	syncs     *histogram // syncs that make writes durable
	commits   *histogram // database transactions
	slow      atomic.Uint64
	puts      atomic.Uint64
	putBytes  atomic.Int64
	deletes   atomic.Uint64
	granted   atomic.Uint64
	revoked   atomic.Uint64
	expired   atomic.Uint64
	renewed   atomic.Uint64
	ttls      *histogram
	scrubbed  atomic.Uint64
	lastScrub atomic.Int64 // Unix time when compacted entries were last deleted; 0 if never
	scrubs    *histogram
	slices    *histogram
	pruned    *histogram // pauses for pruning the index
	inFlight  *histogram
	applies   applies
	disk      disk
	sends     sends
	onSync    atomic.Pointer[func(time.Duration)]

	peers    peers
	promoted promotions
	isLeader func() bool // set by Register
}

// New returns metrics that start counting at once. Register exports them.
func New(opts Options) *Metrics {
	return &Metrics{
		opts:    opts,
		calls:   newCalls(opts.Extensive),
		clients: newClients(),
		syncs:   newSeconds(time.Millisecond, 14),
		commits: newSeconds(time.Millisecond, 14),
		ttls:    newHistogram(1, 1, 24),
		scrubs:  newMilliseconds(100*time.Millisecond, 14),
		slices:  newMilliseconds(time.Millisecond, 13),
		pruned:  newMilliseconds(500*time.Microsecond, 14),
		applies: newApplies(),
		disk:    newDisk(),
		sends:   newSends(),

		inFlight: newHistogram(1, 1, 6),
		peers:    peers{known: map[uint64]*Peer{}},
		promoted: promotions{failed: map[string]uint64{}},
		isLeader: func() bool { return false },
	}
}

// Appended records an append to the log and reports whether it was slow.
func (m *Metrics) Appended(took time.Duration) (slow bool) {
	if slow = took > m.opts.SlowApply; slow {
		m.slow.Add(1)
	}
	return slow
}

// InFlight records how many batches were in flight when one was sent, including itself.
func (m *Metrics) InFlight(batches int) { m.inFlight.observe(int64(batches)) }

// Synced records the duration of a sync that makes writes durable. Committed records the duration of a database transaction.
// Without Raft, both methods are called for each append to the log.
func (m *Metrics) Synced(took time.Duration) {
	m.syncs.observe(int64(took))
	if f := m.onSync.Load(); f != nil {
		(*f)(took)
	}
}
func (m *Metrics) Committed(took time.Duration) { m.commits.observe(int64(took)) }

// OnSync makes Synced call f too. It replaces the function of an earlier call.
func (m *Metrics) OnSync(f func(took time.Duration)) { m.onSync.Store(&f) }

// Pruned records how long commits waited while a part of the index was pruned.
func (m *Metrics) Pruned(took time.Duration) { m.pruned.observe(int64(took)) }

// Published counts the events of a commit.
func (m *Metrics) Published(events []*mvcc.Event) {
	puts, bytes := uint64(0), int64(0)
	for _, e := range events {
		if !e.Tombstone() {
			puts++
			bytes += int64(len(e.Key)) + int64(e.Size)
		}
	}
	m.puts.Add(puts)
	m.putBytes.Add(bytes)
	m.deletes.Add(uint64(len(events)) - puts)
}

// Remaining returns the time that a lease had left before a commit, and whether the lease existed.
type Remaining func(id int64) (time.Duration, bool)

// LeasesChanged counts the leases that a commit granted or revoked. Lease checkpoints are not counted. ix is the index after the commit.
// The last argument must report the leases as they were before the commit. So call LeasesChanged before updating the lessor.
func (m *Metrics) LeasesChanged(ix *mvcc.Index, ids []int64, before Remaining) {
	for _, id := range ids {
		left, known := before(id)
		l := ix.Lease(id)
		switch {
		case l != nil && !known:
			m.granted.Add(1)
			m.ttls.observe(l.TTL)
		case l == nil && known:
			m.revoked.Add(1)
			if left <= 0 {
				m.expired.Add(1)
			}
		}
	}
}

// Compactions wraps s to record the duration of Prune and the number of entries removed.
func (m *Metrics) Compactions(s compact.Target) compact.Target { return pruned{Target: s, m: m} }

type pruned struct {
	compact.Target
	m *Metrics
}

func (p pruned) Prune(ctx context.Context, rest func(context.Context) error) (int, error) {
	start := time.Now()
	slice := start
	n, err := p.Target.Prune(ctx, func(ctx context.Context) error {
		p.m.slices.observe(int64(time.Since(slice)))
		err := rest(ctx)
		slice = time.Now()
		return err
	})
	if n > 0 {
		p.m.scrubbed.Add(uint64(n))
		p.m.scrubs.observe(int64(time.Since(start)))
		p.m.lastScrub.Store(time.Now().Unix())
	}
	return n, err
}

// set is a collector that reads its values at scrape time.
type set struct{ families []family }

type family struct {
	desc *prometheus.Desc
	emit func(emitter)
}

// emitter sends the samples of one metric family.
type emitter struct {
	desc *prometheus.Desc
	out  chan<- prometheus.Metric
}

// Describe implements prometheus.Collector.
func (s *set) Describe(out chan<- *prometheus.Desc) {
	for _, f := range s.families {
		out <- f.desc
	}
}

// Collect implements prometheus.Collector.
func (s *set) Collect(out chan<- prometheus.Metric) {
	for _, f := range s.families {
		f.emit(emitter{desc: f.desc, out: out})
	}
}

func (s *set) add(name, help string, labels []string, emit func(emitter)) {
	s.families = append(s.families, family{desc: prometheus.NewDesc(name, help, labels, nil), emit: emit})
}

func (s *set) gauge(name, help string, value func() float64) {
	s.add(name, help, nil, func(e emitter) { e.value(prometheus.GaugeValue, value()) })
}

func (s *set) counter(name, help string, value func() float64) {
	s.add(name, help, nil, func(e emitter) { e.value(prometheus.CounterValue, value()) })
}

func (s *set) histogram(name, help string, h *histogram) {
	s.add(name, help, nil, func(e emitter) { e.histogram(h) })
}

// label adds an info gauge: its value is 1, and its label carries the information.
func (s *set) label(name, help, label, value string) {
	s.add(name, help, []string{label}, func(e emitter) { e.value(prometheus.GaugeValue, 1, value) })
}

func (e emitter) value(t prometheus.ValueType, v float64, labels ...string) {
	e.out <- prometheus.MustNewConstMetric(e.desc, t, v, labels...)
}

func (e emitter) histogram(h *histogram, labels ...string) {
	r := h.read()
	e.out <- prometheus.MustNewConstHistogram(e.desc, r.count, r.sum, r.buckets, labels...)
}

// observed emits h unless it is empty.
func (e emitter) observed(h *histogram, labels ...string) {
	if r := h.read(); r.count > 0 {
		e.out <- prometheus.MustNewConstHistogram(e.desc, r.count, r.sum, r.buckets, labels...)
	}
}

func count(n *atomic.Uint64) func() float64 { return func() float64 { return float64(n.Load()) } }

func boolValue(is func() bool) func() float64 { return func() float64 { return oneIf(is()) } }

func oneIf(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// histogram has exponential buckets, as in etcd: each bound is twice the previous one. Recording a value takes two atomic additions.
type histogram struct {
	first  int64   // the upper bound of the first bucket
	unit   float64 // divisor that converts a recorded value to the exported unit
	counts []atomic.Uint64
	sum    atomic.Int64
}

// newSeconds makes a histogram of durations that is shown in seconds.
func newSeconds(first time.Duration, buckets int) *histogram {
	return newHistogram(int64(first), float64(time.Second), buckets)
}

// newMilliseconds makes a histogram of durations that is shown in milliseconds.
func newMilliseconds(first time.Duration, buckets int) *histogram {
	return newHistogram(int64(first), float64(time.Millisecond), buckets)
}

func newHistogram(first int64, unit float64, buckets int) *histogram {
	return &histogram{first: first, unit: unit, counts: make([]atomic.Uint64, buckets+1)}
}

func (h *histogram) observe(v int64) {
	i := 0
	if v > 0 {
		i = min(bits.Len64(uint64((v-1)/h.first)), len(h.counts)-1)
	}
	h.counts[i].Add(1)
	h.sum.Add(v)
}

// reading is a snapshot of a histogram with cumulative buckets, as Prometheus expects.
type reading struct {
	count   uint64
	sum     float64
	buckets map[float64]uint64
}

func (h *histogram) read() reading {
	r := reading{sum: float64(h.sum.Load()) / h.unit, buckets: make(map[float64]uint64, len(h.counts))}
	bound := float64(h.first) / h.unit
	for i := range h.counts {
		r.count += h.counts[i].Load()
		if i < len(h.counts)-1 {
			r.buckets[bound] = r.count
			bound *= 2
		}
	}
	return r
}
