package metrics

import (
	"context"
	"sync/atomic"
	"time"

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
