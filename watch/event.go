package watch

import (
	"context"
	"encoding/binary"
	"errors"
	"iter"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Event is a change on its way to watchers. It is encoded once for all of them.
type Event struct {
	*mvcc.Event
	plain, prev atomic.Pointer[[]byte]
	// encoding is held while an encoding is made. Otherwise all watchers that wake up together would each make, and keep, a copy.
	encoding sync.Mutex
}

func (e *Event) withoutPrev() *Event {
	c := *e.Event
	c.Replaces = nil
	return &Event{Event: &c}
}

// cost estimates the event's size in memory.
func (e *Event) cost() int { return len(e.Key) + len(e.Value) + 256 }

// size returns the bytes of the keys and values that a watcher gets.
func (e *Event) size(prevKV bool) int64 {
	size := int64(len(e.Key) + len(e.Value))
	if prevKV && e.Prev().Main != 0 {
		size += int64(len(e.Key)) + int64(e.Prev().Size)
	}
	return size
}

// Protobuf tags (field number and wire type) for the fields of mvccpb.Event and etcdserverpb.WatchResponse.
const (
	tagType   = 1<<3 | 0
	tagKV     = 2<<3 | 2
	tagPrevKV = 3<<3 | 2
	tagEvents = 11<<3 | 2
)

// Encode returns the event in protobuf encoding, as one element of WatchResponse.Events. The results for several events can be
// concatenated. The result is shared and must not be modified.
// The callback fetches the previous value. If the callback is nil, prev_kv is omitted.
func (e *Event) Encode(prevValue func() (value []byte, ok bool, err error)) ([]byte, error) {
	cached, withPrev := &e.plain, prevValue != nil && e.Prev().Main != 0
	if withPrev {
		cached = &e.prev
	}
	if b := cached.Load(); b != nil {
		return *b, nil
	}
	var value []byte
	if withPrev {
		var err error
		if value, withPrev, err = prevValue(); err != nil {
			return nil, err
		}
	}
	e.encoding.Lock()
	defer e.encoding.Unlock()
	if b := cached.Load(); b != nil {
		return *b, nil
	}
	b := e.encode(withPrev, value)
	cached.Store(&b)
	return b, nil
}

// dropEncodings frees the cached encodings. Encode rebuilds them when needed.
func (e *Event) dropEncodings() {
	e.plain.Store(nil)
	e.prev.Store(nil)
}

func (e *Event) encode(withPrev bool, prevValue []byte) []byte {
	v := e.Version
	size := 0
	if v.Tombstone() {
		v = mvcc.Version{Main: v.Main} // etcd reports only the revision of a deleted key
		size += 2
	}
	kv := mvcc.KeyValueSize(e.Key, &v, len(e.Value))
	size += 1 + protowire.SizeBytes(kv)
	prev := 0
	if withPrev {
		prev = mvcc.KeyValueSize(e.Key, e.Replaces, len(prevValue))
		size += 1 + protowire.SizeBytes(prev)
	}
	b := make([]byte, 0, 1+protowire.SizeBytes(size))
	b = append(b, tagEvents)
	b = binary.AppendUvarint(b, uint64(size))
	if v.Tombstone() {
		b = append(b, tagType, 1)
	}
	b = append(b, tagKV)
	b = binary.AppendUvarint(b, uint64(kv))
	b = mvcc.AppendKeyValue(b, e.Key, &v, e.Value)
	if withPrev {
		b = append(b, tagPrevKV)
		b = binary.AppendUvarint(b, uint64(prev))
		b = mvcc.AppendKeyValue(b, e.Key, e.Replaces, prevValue)
	}
	return b
}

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
