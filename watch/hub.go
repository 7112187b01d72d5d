package watch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The hub's pipeline
//
// The hub must deliver every event in order, and a slow client must never delay a commit. Each client has a Stream
// with any number of watchers. A watcher is either synced (it has all events up to Hub.rev) or lagging.
//
// An event reaches a synced watcher in three steps:
//
//  1. Match. The commit loop calls Hub.Publish, which finds each event's watchers in an interval tree. Publish does no I/O.
//  2. Queue. Publish queues the events on the watchers' streams, and adds the events to a ring of recent events.
//     A queued event is called pending. As the last action of this step, Publish advances Hub.rev.
//  3. Send. The client's goroutine drains its stream with Stream.Next. Stream.Encode then fetches the previous values
//     and encodes the events, without Hub.mu or Stream.mu. All watchers share an event's encoding.
//
// A watcher lags if it starts in the past, if its stream is full in step 2, or if the store reloads its index. The watcher is
// then absent from the tree, and only remembers the next revision that it needs. Draining a full stream wakes Hub.Run,
// which handles each lagging watcher whose stream has room:
//
//  1. If the next revision is compacted, Hub.pick cancels the watcher.
//  2. If that revision is older than the ring, Hub.catchUp reads the log without holding Hub.mu.
//     One scan serves all watchers of wide ranges. For narrow ranges the index names the events, and only their values
//     are read (lookup.go).
//  3. Once the ring has all events that the watcher still needs, Hub.sync queues them and puts the watcher into the tree.
//     Hub.mu is held for both actions, so the watcher cannot miss a commit.
//
// A progress response promises that all events up to its revision were sent. So Stream.Next builds the response after draining
// the stream, under Hub.mu, and only for synced watchers. progress.go sends progress before it is asked for.

// Source is where the hub reads past events and values: the part of sqllog.Store that it uses.
type Source interface {
	// Index returns the current index.
	Index() *mvcc.Index
	// History passes the events of the revisions [from, ix.Rev] to fn, in order. Each slice holds whole revisions.
	History(ctx context.Context, ix *mvcc.Index, from int64, fn func([]*mvcc.Event) bool) error
	// Values fetches values by position. It returns drivers.ErrScrubbed if a value is gone.
	Values(ctx context.Context, positions []int64) ([][]byte, error)
}

// Options configures a Hub.
type Options struct {
	// Logger receives messages for operators. Default: slog.Default.
	Logger *slog.Logger
	// RecentBytes limits the size of the ring buffer of recent events. That buffer lets watchers catch up without reading the log.
	// Default 4 MiB.
	RecentBytes int
	// StreamBytes limits the size of the events that are queued on one stream. When a stream is full, its watchers get no new events,
	// and must catch up later. Default 8 MiB.
	StreamBytes int
}

// EnsureDefaults sets unset options to their defaults.
func (o *Options) EnsureDefaults() {
	o.Logger = cmp.Or(o.Logger, slog.Default())
	o.RecentBytes = cmp.Or(o.RecentBytes, 4<<20)
	o.StreamBytes = cmp.Or(o.StreamBytes, 8<<20)
}

// Hub publishes events to watchers.
type Hub struct {
	opts   Options
	store  Source
	past   pastReader // the store, or nil if it allows no lookups
	limits lookupLimits

	// rev is the revision up to which events have been published. It advances only after those events are queued for all synced watchers.
	// So a goroutine that loads rev and then drains a stream has all events up to that revision, for every synced watcher.
	rev atomic.Int64
	// A send on this channel tells Run that a lagging watcher may be able to catch up.
	woken chan struct{}

	mu             sync.Mutex
	synced         intervals
	lagging        map[*watcher]struct{}
	recent         recent
	touched        []*watcher // scratch space for Publish
	awaitingCommit []*Stream  // streams whose progress responses wait for the next commit
	denied         []denied   // watchers that lost their permission; the next commit ends them
	streams        map[*Stream]struct{}
	eager          eagerStreams
	broken         error // set by Break, never cleared
	stats          Stats
	// scanned counts the events scanned since Hub.pause last released Hub.mu; pauses counts those releases.
	scanned, pauses int
}

// scanBudget limits how long a catch-up blocks commits. After scanning this many events, the catch-up briefly releases Hub.mu.
const scanBudget = 50_000

// pause keeps a long catch-up from blocking commits. It counts n more scanned events, and briefly releases h.mu when the count
// reaches scanBudget. The caller must hold h.mu, and must not be in the middle of handling a watcher.
func (h *Hub) pause(n int) {
	if h.scanned += n; h.scanned < scanBudget {
		return
	}
	h.pauses++
	h.mu.Unlock()
	h.mu.Lock()
	h.scanned = 0
}

// Stats are figures for metrics.
type Stats struct {
	Streams  int
	Watchers int
	KeyBytes int // the size of the watchers' ranges
	Lagging  int
	Events   int64 // the number of events ever queued, on all streams
}

// NewHub returns a hub. Publish works without Run, but lagging watchers and delayed progress need Run.
func NewHub(opts Options) *Hub {
	opts.EnsureDefaults()
	return &Hub{
		opts: opts, limits: defaultLookupLimits, woken: make(chan struct{}, 1), eager: eagerStreams{timer: stoppedTimer()},
		lagging: make(map[*watcher]struct{}), streams: make(map[*Stream]struct{}),
	}
}

// Attach sets the hub's store. It must be called before the first commit and the first stream.
func (h *Hub) Attach(store Source) {
	h.store = store
	h.past, _ = store.(pastReader)
	rev := store.Index().Rev
	h.rev.Store(rev)
	h.recent.from = rev + 1
}

// Stats returns the current figures.
func (h *Hub) Stats() Stats {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.stats
	s.Lagging = len(h.lagging)
	return s
}

// Pending returns the number of events that are queued on all streams.
func (h *Hub) Pending() int { return h.sum((*Stream).pending) }

// UnsentBytes returns the size of the events that are queued on all streams, or are being sent. An event that several watchers share
// counts for each of them.
func (h *Hub) UnsentBytes() int { return h.sum((*Stream).unsent) }

func (h *Hub) sum(of func(*Stream) int) (sum int) {
	h.mu.Lock()
	streams := slices.Collect(maps.Keys(h.streams))
	h.mu.Unlock()
	for _, s := range streams {
		sum += min(of(s), math.MaxInt-sum) // shared events can add up to more than a 32-bit int holds
	}
	return sum
}

// recent is the ring buffer of the latest events. It has every event with a revision >= recent.from.
type recent struct {
	events []*Event
	from   int64
	bytes  int
}

// add appends the events of whole revisions, and evicts the oldest revisions to stay within limit.
func (r *recent) add(events []*Event, limit int) {
	for _, e := range events {
		r.bytes += e.cost()
	}
	r.events = append(r.events, events...)
	n := 0
	for n < len(r.events) && r.bytes > limit {
		main := r.events[n].Main
		for n < len(r.events) && r.events[n].Main == main {
			r.bytes -= r.events[n].cost()
			r.events[n].dropEncodings()
			r.events[n] = nil
			n++
		}
		r.from = main + 1
	}
	r.events = r.events[n:]
}

// since returns the events of revision rev and later.
func (r *recent) since(rev int64) []*Event {
	return r.events[sort.Search(len(r.events), func(i int) bool { return r.events[i].Main >= rev }):]
}

// Publish queues the events of one commit. The events must be in order, and must form whole revisions up to ix.Rev. Publish never waits
// for a client.
func (h *Hub) Publish(ix *mvcc.Index, changes []*mvcc.Event) {
	// A raise of the revision that also compacts cancels every watcher that needs an earlier revision, even a synced one. Its client may
	// hold state that the store has lost.
	if ix.Raised() > h.rev.Load() {
		h.Reloaded(ix)
		return
	}
	slab := make([]Event, len(changes))
	events := make([]*Event, len(changes))
	for i, c := range changes {
		slab[i].Event = c
		events[i] = &slab[i]
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range events {
		h.synced.find(e.Key, func(w *watcher) {
			if !w.wants(e) {
				return
			}
			if len(w.batch) == 0 {
				h.touched = append(h.touched, w)
			}
			w.batch = append(w.batch, e)
		})
	}
	for i, w := range h.touched {
		if !w.stream.enqueue(w, w.batch, 0) {
			h.lag(w, w.batch[0].Main)
		}
		w.batch = nil
		h.touched[i] = nil
	}
	h.touched = h.touched[:0]
	h.recent.add(events, h.opts.RecentBytes)
	h.advance(ix.Rev)
	for _, s := range h.awaitingCommit {
		s.signal()
	}
	h.awaitingCommit = h.awaitingCommit[:0]
}

// Reloaded is called when the store has reloaded its index. The new index may include commits that were never published.
// So Reloaded marks all watchers as lagging. They catch up from the log, or are cancelled if their events were compacted.
func (h *Hub) Reloaded(ix *mvcc.Index) {
	h.mu.Lock()
	defer h.mu.Unlock()
	rev := h.rev.Load()
	for s := range h.streams {
		s.mu.Lock()
		for _, w := range s.watchers {
			if _, ok := h.lagging[w]; !ok && !w.ended {
				h.lag(w, max(w.next, rev+1))
				w.synced = false
			}
		}
		s.mu.Unlock()
	}
	h.recent = recent{from: ix.Rev + 1}
	h.advance(ix.Rev)
	h.wake()
}

// Break fails all current and future streams with err. It is called when log entries turn out to be lost or replaced.
// In that case, events that were already sent may be wrong.
func (h *Hub) Break(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.broken = err
	h.failStreams(err)
}

// Interrupt fails the current streams with err. Later streams work as usual.
func (h *Hub) Interrupt(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.failStreams(err)
}

// failStreams needs h.mu.
func (h *Hub) failStreams(err error) {
	for s := range h.streams {
		s.fail(err)
	}
}

// lag marks w as lagging. The second argument is the first revision that w still needs. h.mu must be held.
func (h *Hub) lag(w *watcher, next int64) {
	h.synced.remove(w)
	w.next = next
	h.lagging[w] = struct{}{}
}

// detach stops the delivery of events to w. h.mu must be held.
func (h *Hub) detach(w *watcher) {
	h.synced.remove(w)
	delete(h.lagging, w)
}

// wake tells Run to look at lagging watchers.
func (h *Hub) wake() { wait.Nudge(h.woken) }

// Run catches up lagging watchers, and sends the progress that had to wait, until ctx ends.
func (h *Hub) Run(ctx context.Context) error {
	go h.pace(ctx)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-h.woken:
		}
		for ctx.Err() == nil {
			group := h.pick()
			if len(group) == 0 {
				break
			}
			if err := h.catchUp(ctx, group); err != nil && ctx.Err() == nil {
				h.opts.Logger.Error("watchers cannot be brought up to date from the log", "watchers", len(group), "error", err)
				h.breakStreams(group, err)
			}
		}
	}
}

// pick returns the lagging watchers that must catch up from the log. Watchers whose streams are full are skipped.
// If a watcher can catch up from h.recent alone, pick syncs that watcher at once.
func (h *Hub) pick() (group []*watcher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for w := range h.lagging {
		n, compact := 1, h.store.Index().Compact
		switch {
		case w.next < compact:
			delete(h.lagging, w)
			w.stream.compacted(w, compact)
		case !w.stream.hasRoom():
		case w.next < h.recent.from:
			group = append(group, w)
		default:
			n += len(h.recent.since(w.next))
			h.sync(w, compact)
		}
		h.pause(n)
	}
	return group
}

// sync queues the events that w is missing, and marks w as synced. h.recent must have all these events. h.mu must be held.
func (h *Hub) sync(w *watcher, compact int64) {
	var events []*Event
	for _, e := range h.recent.since(w.next) {
		if !w.Range.Contains(e.Key) || !w.wants(e) {
			continue
		}
		if e.Main <= compact {
			e = e.withoutPrev() // the previous version is compacted
		}
		events = append(events, e)
	}
	if len(events) > 0 && !w.stream.enqueue(w, events, h.rev.Load()) {
		return // the stream is full: the watcher lags until there is room
	}
	w.next = max(w.next, h.rev.Load()+1)
	delete(h.lagging, w)
	h.synced.add(w)
	w.stream.markSynced(w)
}

// catchUp queues the past events of a group of watchers, up to the revision that is published at the start of the call. The store's
// index may be further, with a change of permissions that Hub.Restrict has not seen yet. A later event could then reach a watcher that has
// lost its right to see it.
//
// A watcher that gets only some of them, and is not cancelled, is picked again when its stream has room.
func (h *Hub) catchUp(ctx context.Context, group []*watcher) error {
	upTo := h.rev.Load() // first, so that the index has this revision
	ix := h.store.Index()
	narrow, wide := h.divide(ix, h.dropCompacted(group, ix.Compact))
	if err := h.lookUp(ctx, ix, upTo, narrow); err != nil {
		return err
	}
	return h.scan(ctx, ix, upTo, wide)
}

// scan reads the log once for a group of watchers, from the earliest revision that any of them needs. A watcher leaves the group
// if it is cancelled or its stream fills up. The others get all events up to the given revision.
func (h *Hub) scan(ctx context.Context, ix *mvcc.Index, upTo int64, group []*watcher) error {
	if len(group) == 0 {
		return nil
	}
	from := group[0].next
	for _, w := range group {
		from = min(from, w.next)
	}
	ranges := rangesOf(group)
	err := h.store.History(ctx, ix, from, func(changes []*mvcc.Event) bool {
		p := newPart()
		p.upTo = min(changes[len(changes)-1].Main, upTo)
		for _, c := range changes {
			if c.Main <= upTo {
				p.add(c, ranges)
			}
		}
		// A compaction during the read may have removed events. Cancel the watchers that still needed those revisions.
		size := len(group)
		group = h.dropCompacted(group, h.store.Index().Compact)
		if group = h.deliver(group, p); len(group) < size {
			ranges = rangesOf(group)
		}
		return len(group) > 0
	})
	if errors.Is(err, drivers.ErrCorrupt) && h.past != nil {
		// A scan cannot pass the damage. A lookup reads only the values that the watchers need.
		return h.lookUp(ctx, ix, upTo, group)
	}
	if err != nil {
		return err
	}
	// Check for a compaction once more. The read may have missed events that were deleted from the log meanwhile.
	group = h.dropCompacted(group, h.store.Index().Compact)
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range group {
		w.next = max(w.next, upTo+1)
	}
	return nil
}

// deliver queues the matching events for each watcher of the group. It returns the watchers whose streams still have room.
func (h *Hub) deliver(group []*watcher, p *part) (rest []*watcher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range group {
		events := p.events[w.Range]
		h.pause(1 + len(events))
		if _, ok := h.lagging[w]; !ok {
			continue // cancelled meanwhile
		}
		var wanted []*Event
		for _, e := range events {
			if w.wants(e) {
				wanted = append(wanted, e)
			}
		}
		wanted, bad := p.intactPart(wanted)
		header := h.rev.Load()
		if bad != nil {
			header = bad.Main - 1
		}
		if len(wanted) > 0 && !w.stream.enqueue(w, wanted, header) {
			continue
		}
		if bad != nil {
			delete(h.lagging, w)
			w.stream.end(w, cancelDamaged(w, bad.Main, damage.Value{Key: bad.Key, Revision: bad.Main}))
			continue
		}
		w.next = max(w.next, p.upTo+1)
		if w.stream.hasRoom() {
			rest = append(rest, w)
		}
	}
	return rest
}

// dropCompacted cancels the watchers whose next revision was compacted away.
func (h *Hub) dropCompacted(group []*watcher, compact int64) (rest []*watcher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range group {
		if w.next >= compact {
			rest = append(rest, w)
			continue
		}
		if _, ok := h.lagging[w]; ok {
			delete(h.lagging, w)
			w.stream.compacted(w, compact)
		}
	}
	return rest
}

// breakStreams fails the streams of the given watchers after a failed read of the log. The clients then resume their watches.
func (h *Hub) breakStreams(group []*watcher, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range group {
		delete(h.lagging, w)
		w.stream.fail(fmt.Errorf("read the history of watched keys: %w", err))
	}
}
