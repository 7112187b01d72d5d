package sqllog

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// snapshot returns the index for a read.
func (s *Store) snapshot(ctx context.Context, serializable bool) (*mvcc.Index, error) {
	p := postponedOf(ctx)
	if p != nil && p.outdated != nil {
		return p.outdated, s.divergedErr()
	}
	if serializable || p != nil {
		return s.index.Load(), s.divergedErr()
	}
	return s.Linearizable(ctx)
}

// read calls fn with the current index. Prune waits for fn, but only for a limited time. If a value that fn needs is scrubbed, fn runs
// again on a newer index.
func (s *Store) read(ctx context.Context, serializable bool, fn func(*mvcc.Index, mvcc.Values) error) error {
	for attempt := 0; ; attempt++ {
		err := s.readOnce(ctx, serializable, fn)
		switch {
		case !errors.Is(err, drivers.ErrScrubbed):
			return err
		case attempt == readAttempts:
			return fmt.Errorf("%w: %w", ErrStorage, err)
		}
		if postponedOf(ctx) != nil {
			ctx = context.WithValue(ctx, postponedKey{}, nil) // from here on it is a read like any other
		}
		if serializable && s.followed != nil {
			// The index refers to a version that another server has scrubbed. Update the index before the retry.
			if err := s.applyKnown(ctx); err != nil {
				return err
			}
		}
	}
}

const readAttempts = 10

func (s *Store) readEnv(ctx context.Context) mvcc.Env {
	return mvcc.Env{Values: func(positions []int64) ([][]byte, error) { return s.fetch(ctx, positions) }, Ended: ctx.Err}
}

func (s *Store) readOnce(ctx context.Context, serializable bool, fn func(*mvcc.Index, mvcc.Values) error) error {
	t := s.scrubber.readers.enter()
	defer s.scrubber.readers.leave(t)
	ix, err := s.snapshot(ctx, serializable)
	if err != nil {
		return err
	}
	defer spans.Start(ctx).End(spans.Evaluate)
	return fn(ix, func(positions []int64) ([][]byte, error) { return s.fetch(ctx, positions) })
}

// ReadTxn answers a read-only transaction (see mvcc.ReadOnly).
func (s *Store) ReadTxn(ctx context.Context, r *pb.TxnRequest) (resp *pb.TxnResponse, err error) {
	err = s.read(ctx, mvcc.Serializable(r), func(ix *mvcc.Index, values mvcc.Values) error {
		env := mvcc.Env{Values: values, Ended: ctx.Err}
		if ix.AuthEnabled() {
			env.Callers = []*mvcc.Caller{CallerOf(ctx)}
		}
		res := mvcc.ReadTxn(ix, env, r)
		if res.Err != nil {
			return res.Err
		}
		resp = res.Response.(*pb.TxnResponse)
		return mvcc.Fetch(res.Fills, values)
	})
	return resp, err
}

// RangeStream answers a RangeRequest in chunks of about chunkBytes, all at the same revision. Only the last chunk has Header,
// More and Count. The request must use the default sort order, and must not filter keys by their revisions.
//
// Prune does not wait for a stream, so a client that stops reading cannot delay Prune. The stream's values stay in the log until a
// compaction passes the stream's revision. Such a compaction ends the stream with ErrCompacted, as in etcd.
func (s *Store) RangeStream(ctx context.Context, r *pb.RangeRequest, chunkBytes int, send func(*pb.RangeResponse) error) error {
	ix, err := s.snapshot(ctx, r.Serializable)
	if err == nil {
		err = mayRead(ctx, ix, r.Key, r.RangeEnd)
	}
	if err != nil {
		return err
	}
	values := func(positions []int64) ([][]byte, error) {
		v, err := s.fetch(ctx, positions)
		if errors.Is(err, drivers.ErrScrubbed) {
			err = mvcc.ErrCompacted
		}
		return v, err
	}
	p := postponedOf(ctx)
	held := p != nil && p.outdated != nil // Postpone makes Prune wait for this stream
	return ix.Chunks(r, chunkBytes, values, func(resp *pb.RangeResponse, fills []mvcc.Fill) error {
		now := s.index.Load()
		compactedMeanwhile := r.Revision > 0 && r.Revision < now.Compact || ix.Rev < now.Compact
		if compactedMeanwhile && !held {
			return mvcc.ErrCompacted
		}
		if err := mvcc.Fetch(fills, values); err != nil {
			return err
		}
		return send(resp)
	})
}

// History calls fn with the events in the revisions [from, ix.Rev], including their values, until fn returns false. It never splits a
// revision between calls. Events freed by a concurrent compaction may be missing. The caller can detect this by checking
// s.Index().Compact. That check also sees the compactions of other servers, because History updates s.Index() before each call of fn.
//
// History fails with drivers.ErrCorrupt at the first event whose value is damaged.
func (s *Store) History(ctx context.Context, ix *mvcc.Index, from int64, fn func([]*mvcc.Event) bool) (err error) {
	var herr error
	h := history{ix: ix, from: from, limit: s.opts.Machine.Size(historyBytes), fn: func(events []*mvcc.Event) bool {
		if herr = s.refresh(ctx); herr != nil {
			return false
		}
		return fn(events)
	}}
	err = s.scan(ctx, ix, from, h.add)
	if err == nil {
		err = h.flush()
	}
	if damaged := s.settle(ctx, &h.seen); damaged != nil {
		return damaged
	}
	switch {
	case herr != nil:
		return herr
	case errors.Is(err, errEnough):
		return nil
	case err != nil:
		return s.scanFailed(err)
	}
	return s.refresh(ctx)
}

// scan calls fn with the log's entries, including their values. It starts at the given revision and stops at ix.End. An entry with
// a damaged value has Entry.Damaged set.
func (s *Store) scan(ctx context.Context, ix *mvcc.Index, from int64, fn func([]drivers.Entry) error) error {
	if ix.End.Position == 0 {
		return nil // do not scan: UpTo 0 means no limit, and other servers may have appended after ix.End
	}
	return s.log.Scan(ctx, drivers.ScanOptions{After: ix.Before(from), UpTo: ix.End.Position, Values: true, Damaged: true}, fn)
}

// refresh brings the index to the end of the log, if other servers may have appended. A replica uses the end of its own copy.
// If entries are already gone from the log, then the compaction that freed them is applied to the index before refresh returns.
// This holds even if the log was replaced with another member's copy.
func (s *Store) refresh(ctx context.Context) error {
	switch {
	case s.replica != nil && s.replica.Known().End.Position > s.index.Load().End.Position:
		return s.applyKnown(ctx)
	case s.shared == nil:
		return nil
	}
	_, err := s.Linearizable(ctx)
	return err
}

// Store.History passes events to its callback in groups. A group ends at the first revision boundary after one of
// these limits is reached.
const (
	historyEvents = 1000
	historyBytes  = 1 << 20
)

var errEnough = errors.New("enough")

type history struct {
	ix      *mvcc.Index
	from    int64
	limit   int // of bytes
	fn      func([]*mvcc.Event) bool
	pending []*mvcc.Event
	bytes   int
	seen    scanDamage
}

func (h *history) add(entries []drivers.Entry) error {
	for i := range entries {
		events, err := h.ix.Events(&entries[i], h.from)
		if _ = h.seen.see(&entries[i], err); err != nil {
			return err // do not go on: the caller would miss this event
		}
		if len(events) == 0 {
			continue
		}
		if n := len(h.pending); n > 0 && h.pending[n-1].Main != events[0].Main && (n >= historyEvents || h.bytes >= h.limit) {
			if err := h.flush(); err != nil {
				return err
			}
		}
		h.pending = append(h.pending, events...)
		h.bytes += len(entries[i].Meta) + len(entries[i].Value)
	}
	return nil
}

func (h *history) flush() error {
	if len(h.pending) == 0 {
		return nil
	}
	events := h.pending
	h.pending, h.bytes = nil, 0
	if !h.fn(events) {
		return errEnough
	}
	return nil
}

// fetch returns values by position, using the cache.
func (s *Store) fetch(ctx context.Context, positions []int64) ([][]byte, error) {
	out := make([][]byte, len(positions))
	var missing []int64
	var index []int
	for i, pos := range positions {
		v, ok := s.cache.get(pos)
		if ok {
			out[i] = v
			continue
		}
		missing, index = append(missing, pos), append(index, i)
	}
	if len(missing) == 0 {
		return out, nil
	}
	defer spans.Start(ctx).End(spans.ReadValues)
	got := make([][]byte, len(missing))
	if err := s.healedValues(ctx, missing, got, nil); err != nil {
		return nil, s.readFailed(ctx, err)
	}
	if s.unreadable.Load() != nil {
		s.unreadable.Store(nil)
	}
	for i, v := range got {
		out[index[i]] = v
		if len(missing) <= maxCachedFetch {
			s.cache.put(missing[i], v)
		}
	}
	return out, nil
}

// maxCachedFetch keeps large reads from flushing the cache. A read that fetches more values than this from the log caches none of them.
const maxCachedFetch = 1000

// Values returns values by position. They are shared and must not be modified. If a value is gone, Values returns drivers.ErrScrubbed.
// By then, the compaction that freed the value has been applied to s.Index().
func (s *Store) Values(ctx context.Context, positions []int64) ([][]byte, error) {
	got, err := s.fetch(ctx, positions)
	if errors.Is(err, drivers.ErrScrubbed) && s.followed != nil {
		if terr := s.applyKnown(ctx); terr != nil {
			return nil, terr
		}
	}
	return got, err
}

// RangeInto selects the keys of r, and copies their values into memory of the caller, such as an encoded answer. The read is linearizable
// unless r.Serializable is set.
//
// layOut returns a slot for each selected key, as long as its value (see Selection.LayOut). If the read is repeated, so is layOut. Unless
// RangeInto fails, it fills the slots of the last call completely.
func (s *Store) RangeInto(ctx context.Context, r *pb.RangeRequest, layOut func(*mvcc.Selection) [][]byte) error {
	return s.read(ctx, r.Serializable, func(ix *mvcc.Index, values mvcc.Values) error {
		if err := mayRead(ctx, ix, r.Key, r.RangeEnd); err != nil {
			return err
		}
		sel, err := ix.Select(r, values)
		if err != nil {
			return err
		}
		return sel.FetchInto(layOut, func(positions []int64, slots [][]byte) bool { return s.fillDirectly(ctx, positions, slots) }, values)
	})
}

// fillDirectly fills the slots from the cache and the log, without a copy in between, and so without adding to the cache. It does that
// only for reads that the cache would hardly help, or does not admit. If it returns false, the caller must fetch the values.
func (s *Store) fillDirectly(ctx context.Context, positions []int64, slots [][]byte) bool {
	log, ok := s.log.(drivers.Filler)
	if !ok || s.cache.suits(slots) && s.cache.admits(positions[0]) {
		return false
	}
	var missing []int64
	var empty [][]byte
	for i, p := range positions {
		switch value, ok := s.cache.get(p); {
		case len(slots[i]) == 0:
		case ok && len(value) == len(slots[i]):
			copy(slots[i], value)
		default:
			missing, empty = append(missing, p), append(empty, slots[i])
		}
	}
	if len(missing) == 0 {
		return true
	}
	defer spans.Start(ctx).End(spans.ReadValues)
	filled := log.Fill(ctx, missing, empty)
	if filled && s.unreadable.Load() != nil {
		s.unreadable.Store(nil)
	}
	return filled
}

// PastValues is like Values, for a caller that finds past events in the index instead of calling History. Like History, it adds nothing
// to the cache, and updates s.Index() after the read, even if there are no positions. So the caller sees the compactions of other
// servers, and gets no values from a log that has lost entries.
//
// If the error is a *drivers.DamagedValues, PastValues returns the other values too.
func (s *Store) PastValues(ctx context.Context, positions []int64) ([][]byte, error) {
	values := make([][]byte, len(positions))
	var err error
	if len(positions) > 0 {
		err = s.healedValues(ctx, positions, values, nil)
	}
	_, damaged := errors.AsType[*drivers.DamagedValues](err)
	if err != nil && !damaged && !errors.Is(err, drivers.ErrScrubbed) {
		return nil, s.scanFailed(err)
	}
	if err := s.refresh(ctx); err != nil {
		return nil, err
	}
	if damaged {
		return values, s.readDamaged(err, nil)
	}
	if err != nil {
		return nil, err
	}
	return values, nil
}

const (
	// postponeCheck is how often a postponed read moves on to the current index. Prune waits for the read until then.
	postponeCheck = time.Second
	// postponeGrace is how many checks a read stays postponed after it could not move on. It must stay far below maxHoldWait.
	postponeGrace = 5
)

// Postponement describes a read that waits for something outside the store, such as memory for its answer.
type Postponement struct {
	// Serializable is the mode of the read.
	Serializable bool
	// Revision is the oldest revision that the read names, or 0 if it reads only the current one.
	Revision int64
	// Ready is closed when the wait is over.
	Ready <-chan struct{}
}

// postponed is the context value of a read that has waited, and so has already had its ReadIndex.
type postponed struct {
	// outdated is the index for the read, if the current one would refuse it.
	outdated *mvcc.Index
}

type postponedKey struct{}

// Postpone waits for p.Ready, and then calls read. With the context that it gets, read may call Range, RangeStream or ReadTxn. The
// read survives a compaction, the end of its login, and the loss of the leader during the wait.
//
// In the first two cases the read needs an old index, and holds back Prune. So Postpone then waits only for a few more seconds, and
// calls read even if p.Ready is still open.
func (s *Store) Postpone(ctx context.Context, p Postponement, read func(context.Context) error) error {
	readers := &s.scrubber.readers
	t := readers.enter()
	defer func() { readers.leave(t) }()
	ix, err := s.snapshot(ctx, p.Serializable)
	if err != nil {
		return err
	}
	caller := CallerOf(ctx)
	// moveOn replaces ix with the current index, and reports whether it could.
	moveOn := func() bool {
		next := readers.enter()
		now := s.index.Load()
		compacted := p.Revision > 0 && p.Revision >= ix.Compact && p.Revision < now.Compact
		if compacted || validLogin(ix, caller) && !validLogin(now, caller) {
			readers.leave(next)
			return false
		}
		readers.leave(t)
		t, ix = next, now
		return true
	}
	waiting := spans.Start(ctx)
	tick := time.NewTicker(postponeCheck)
	defer tick.Stop()
	for late := 0; late < postponeGrace; {
		select {
		case <-ctx.Done():
			waiting.End(spans.Wait)
			return ctx.Err()
		case <-p.Ready:
			late = postponeGrace
		case <-tick.C:
			if !moveOn() {
				late++
			}
		}
	}
	waiting.End(spans.Wait)
	if !moveOn() {
		return read(context.WithValue(ctx, postponedKey{}, &postponed{outdated: ix}))
	}
	readers.leave(t)
	t = 0
	return read(context.WithValue(ctx, postponedKey{}, &postponed{}))
}

// validLogin reports whether ix accepts the caller's login, whatever the caller may read.
func validLogin(ix *mvcc.Index, caller *mvcc.Caller) bool {
	err := ix.CheckRead(caller, mvcc.Everything)
	return err == nil || errors.Is(err, mvcc.ErrPermissionDenied)
}

// postponedOf returns the state of a postponed read, and nil for any other read.
func postponedOf(ctx context.Context) *postponed {
	p, _ := ctx.Value(postponedKey{}).(*postponed)
	return p
}
