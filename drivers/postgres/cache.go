package postgres

import (
	"cmp"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/drivers"
)

// tailBytes limits the total size of the entries that are cached for Follow. sharedTailBytes does so for each log of a Database.
const (
	tailBytes       = 8 << 20
	sharedTailBytes = 256 << 10
)

// tailCache holds the last known end of the log, and the newest entries that other servers appended. A headQuery fills the cache, so
// that Follow needs no query of its own.
type tailCache struct {
	mu sync.Mutex
	// The field "end" is the newest known end of the log. The field "own" is the end of the last append by this Log.
	end, own drivers.End
	scrubbed int64
	// version detects stale query results. It increases with each append by this log, and whenever another end becomes known. If
	// the version changed during a query, the query's result is used only if its end is beyond the cached end.
	version uint64
	// tail holds the consecutive whole batches from tailFrom to tailEnd.
	tail              []*drivers.Batch
	tailFrom, tailEnd drivers.End
	bytes             int
	limit             int // replaces tailBytes, unless it is 0
	// changed is closed and replaced when the state changes.
	changed chan struct{}
}

// snapshot returns the end of the cached batches and the cache's version. A headQuery starts from these two values.
func (s *tailCache) snapshot() (known drivers.End, version uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.tailEnd, s.version
}

// position returns the last log position that this server knows of.
func (s *tailCache) position() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.end.Position
}

func (s *tailCache) knownEnd() drivers.End {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.end
}

// lacks reports whether the given end is later than the end of the cached batches.
func (s *tailCache) lacks(end drivers.End) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return end.Position > s.tailEnd.Position
}

// committed records an append by this log, and drops the cached batches. This server has already read them, because an append succeeds
// only if the writer has seen all earlier entries.
func (s *tailCache) committed(end drivers.End) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.version++
	s.own = end
	if end.Position > s.end.Position {
		s.end = end // never move s.end back: a notification may already have reported a later end
	}
	s.reset(end)
	s.wakeLocked()
}

func (s *tailCache) ownEnd() drivers.End {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.own
}

func (s *tailCache) reset(end drivers.End) {
	s.tail, s.bytes, s.tailFrom, s.tailEnd = nil, 0, end, end
}

// drop forgets the cached batches.
func (s *tailCache) drop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reset(s.end)
}

func (s *tailCache) wakeLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// update stores the result of q. The given batches must be complete, and must directly follow q.known.
func (s *tailCache) update(q *headQuery, batches []*drivers.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	end, before := q.bounds.End, s.end
	mark := s.scrubbed
	current := q.version == s.version || end.Position > s.end.Position
	if current {
		s.scrubbed = max(s.scrubbed, q.bounds.Scrubbed)
		s.end = end
		if end != before {
			s.version++
		}
	}
	s.feed(q.known, batches)
	// Even stale bounds can show that a failover has replaced the cached batches.
	otherBatchAtEnd := end.Position == s.tailEnd.Position && end.Batch != s.tailEnd.Batch
	doesNotContinue := q.entries && !q.follows
	shortened := current && end.Position < s.tailEnd.Position
	if otherBatchAtEnd || doesNotContinue || shortened {
		s.reset(end) // the log has diverged; Follow detects that when it queries the database
	}
	if s.end != before || s.scrubbed != mark {
		s.wakeLocked()
	}
}

// signal records the log end that another server has sent in a notification.
func (s *tailCache) signal(end drivers.End) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if end.Position > s.end.Position {
		s.version++
		s.end = end
		s.wakeLocked()
	}
}

// feed appends batches to s.tail, and skips any batch that does not directly follow s.tailEnd. The first argument is the log's end
// before batches[0]. The caller must hold mu.
func (s *tailCache) feed(known drivers.End, batches []*drivers.Batch) {
	at := known
	for _, b := range batches {
		next := drivers.End{Position: at.Position + int64(len(b.Entries)), Batch: b.ID}
		if at == s.tailEnd {
			s.tail = append(s.tail, b)
			s.tailEnd = next
			s.bytes += size(b)
		}
		at = next
	}
	for len(s.tail) > 1 && s.bytes > cmp.Or(s.limit, tailBytes) {
		b := s.tail[0]
		s.tail[0] = nil
		s.tail = s.tail[1:]
		s.bytes -= size(b)
		s.tailFrom = drivers.End{Position: s.tailFrom.Position + int64(len(b.Entries)), Batch: b.ID}
	}
}

func size(b *drivers.Batch) (n int) {
	for i := range b.Entries {
		n += len(b.Entries[i].Meta) + len(b.Entries[i].Value) + 64
	}
	return n
}

// clone returns a copy of b that shares no memory with b.
func clone(b *drivers.Batch) *drivers.Batch {
	c := *b
	c.Entries = slices.Clone(b.Entries)
	for i := range c.Entries {
		e := &c.Entries[i]
		e.Meta, e.Value = slices.Clone(e.Meta), slices.Clone(e.Value)
	}
	return &c
}

// next returns the batch that follows the given end, if that batch is cached. Otherwise the method returns a channel to wait on, and
// reports whether the caller should query the database before waiting.
func (s *tailCache) next(after drivers.End) (b *drivers.Batch, changed <-chan struct{}, news bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, found := slices.BinarySearchFunc(s.tail, after.Position+1, func(b *drivers.Batch, first int64) int { return cmp.Compare(b.Entries[0].Position, first) })
	if found {
		before := s.tailFrom
		if i > 0 {
			before = drivers.End{Position: after.Position, Batch: s.tail[i-1].ID}
		}
		if before == after {
			return s.tail[i], nil, false
		}
	}
	return nil, s.changed, s.end != after || s.scrubbed >= after.Position && s.scrubbed > 0
}

// moved reports whether the newest known end differs from the given end. This log's own appends do not count. The method also returns a
// channel that is closed at the next change of the cache.
func (s *tailCache) moved(than drivers.End) (bool, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if than.Position < s.own.Position {
		return s.end != s.own, s.changed // the log may also have fallen back to than
	}
	return s.end != than, s.changed
}
