package watch

import (
	"context"
	"errors"
	"iter"

	"github.com/keelson-io/keelson/drivers"
)

// Encode encodes the events of r with Event.Encode. If the error is drivers.ErrScrubbed, the caller must call Compacted.
// It should pass any other error to Damaged.
func (s *Stream) Encode(ctx context.Context, r *Response) ([][]byte, error) {
	encoded := make([][]byte, len(r.Events))
	for i, e := range r.Events {
		var prev func() ([]byte, bool, error)
		if r.PrevKV {
			if i%prefetchBatch == 0 {
				s.hub.prefetch(ctx, r.Events[i:min(i+prefetchBatch, len(r.Events))])
			}
			prev = func() ([]byte, bool, error) { return s.PrevValue(ctx, e) }
		}
		var err error
		if encoded[i], err = e.Encode(prev); err != nil {
			return nil, err
		}
	}
	return encoded, nil
}

// Parts divides a Large response, and reports whether more parts follow. It frees the encodings of each part when the caller has sent
// it. So the values of a revision are never all in memory, at the price that its watchers do not share the encodings.
func (r *Response) Parts() iter.Seq2[*Response, bool] {
	return func(yield func(*Response, bool) bool) {
		for part, rest := *r, r.Events; len(rest) > 0; {
			n := 0
			for size := int64(0); n < len(rest) && size < partBytes; n++ {
				size += rest[n].size(r.PrevKV)
			}
			part.Events, rest = rest[:n], rest[n:]
			if !yield(&part, len(rest) > 0) {
				return
			}
			for _, e := range part.Events {
				e.dropEncodings()
			}
		}
	}
}

const partBytes = 256 << 10

// PrevValue fetches the value for an event's prev_kv. If that value was scrubbed, the result depends on the event's revision:
//   - At or above the compact revision, PrevValue returns ok == false. The event is then sent without prev_kv.
//   - Below the compact revision, PrevValue returns drivers.ErrScrubbed. The caller must then call Compacted.
func (s *Stream) PrevValue(ctx context.Context, e *Event) (value []byte, ok bool, err error) {
	if e.Prev().Size == 0 {
		return nil, true, nil
	}
	got, err := s.hub.store.Values(ctx, []int64{e.Prev().Position})
	switch {
	case errors.Is(err, drivers.ErrScrubbed) && s.hub.store.Index().Compact <= e.Main:
		return nil, false, nil
	case err != nil:
		return nil, false, aboutPrev(e, err)
	}
	return got[0], true, nil
}

// IsScrubbed reports whether an error from PrevValue means that the watcher is too far behind.
func IsScrubbed(err error) bool { return errors.Is(err, drivers.ErrScrubbed) }

// prefetchBatch is how many previous values are fetched in one read. A value above prefetchSize gains nothing from that, and every
// stream that prefetches it would hold a copy.
const prefetchBatch, prefetchSize = 256, 16 << 10

// prefetch loads the events' previous values into the store's cache in one read. It ignores errors: Stream.PrevValue reads each value
// again, and reports any error.
func (h *Hub) prefetch(ctx context.Context, events []*Event) {
	var positions []int64
	for _, e := range events {
		if e.Prev().Size > 0 && e.Prev().Size <= prefetchSize && e.prev.Load() == nil {
			positions = append(positions, e.Prev().Position)
		}
	}
	if len(positions) > 1 {
		_, _ = h.store.Values(ctx, positions)
	}
}
