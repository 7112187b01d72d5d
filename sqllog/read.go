package sqllog

import (
	"context"
	"errors"
	"fmt"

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
