package watch

import (
	"encoding/binary"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"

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
