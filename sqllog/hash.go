package sqllog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Hash is the result of HashKV.
type Hash struct {
	Sum      uint32
	Revision int64 // the revision hashed
	Compact  int64 // the compact revision that the hash is based on
	Current  int64 // the current revision at the time of the call
}

// HashKV returns etcd's HashKV at revision rev (0 means the current one). Hashing reads the whole log.
//
// A compaction may have stored a hash for rev. HashKV then returns the stored hash, as etcd does. If rev is below the compact
// revision and has no stored hash, HashKV returns mvcc.ErrCompacted.
func (s *Store) HashKV(ctx context.Context, rev int64) (Hash, error) {
	ix, err := s.snapshot(ctx, false)
	if err != nil {
		return Hash{}, err
	}
	if h, ok := s.hashes.at(rev); ok {
		h.Current = ix.Rev
		return h, nil
	}
	return s.hash(ctx, ix, rev)
}

// LocalHashKV is like HashKV, but hashes this server's copy of the log and needs no leader. Members use the hash to compare their
// data.
//
// The hash stored during a compaction can differ from a hash computed later, and some members may not have the stored hash. To keep the
// results comparable, LocalHashKV prefers to compute the hash. It uses a stored hash only if rev is below the compact revision.
func (s *Store) LocalHashKV(ctx context.Context, rev int64) (Hash, error) {
	ix, err := s.snapshot(ctx, true)
	if err != nil {
		return Hash{}, err
	}
	if h, ok := s.hashes.at(rev); ok && rev < ix.Compact {
		h.Current = ix.Rev
		return h, nil
	}
	return s.hash(ctx, ix, rev)
}

func (s *Store) hash(ctx context.Context, ix *mvcc.Index, rev int64) (Hash, error) {
	for {
		switch {
		case rev > 0 && rev < ix.Compact:
			return Hash{}, mvcc.ErrCompacted
		case rev > ix.Rev:
			return Hash{}, mvcc.ErrFutureRev
		}
		at := cmp.Or(rev, ix.Rev)
		sum, err := s.sum(ctx, ix, ix.NewHasher(at), func(context.Context) error { return nil })
		if errors.Is(err, drivers.ErrCorrupt) {
			return Hash{}, err
		}
		if err != nil {
			return Hash{}, fmt.Errorf("%w: %w", ErrStorage, err)
		}
		if err := s.refresh(ctx); err != nil {
			return Hash{}, err
		}
		now := s.index.Load()
		if now.Compact == ix.Compact {
			return Hash{Sum: sum, Revision: at, Compact: ix.Compact, Current: ix.Rev}, nil
		}
		// A concurrent compaction may have freed entries before they were read. Start again.
		ix = now
	}
}

// sum adds the log's entries up to ix.End to h, and returns the hash. It calls pause() after each slice of entries.
func (s *Store) sum(ctx context.Context, ix *mvcc.Index, h *mvcc.Hasher, pause func(context.Context) error) (uint32, error) {
	var seen scanDamage
	err := s.scan(ctx, ix, 1, func(entries []drivers.Entry) error {
		for i := range entries {
			if err := seen.see(&entries[i], h.Add(&entries[i])); err != nil {
				return err
			}
		}
		return pause(ctx)
	})
	return h.Sum(), cmp.Or(s.scanFailed(err), s.settle(ctx, &seen))
}

// hashes holds the hashes of the latest compactions. As in etcd, the hashes are lost at a restart.
type hashes struct {
	mu     sync.Mutex
	stored []Hash            // in the order of their revisions
	due    []mvcc.Compaction // not hashed yet, oldest first
}

// rememberedHashes is how many hashes are kept, as in etcd.
const rememberedHashes = 10

// compacted queues compactions for hashing.
func (h *hashes) compacted(c []mvcc.Compaction) {
	if len(c) == 0 {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.due = append(h.due, c...)
	h.due = h.due[max(len(h.due)-rememberedHashes, 0):]
}

// dropDue drops the compactions that are not hashed yet. It is called when the log may lack entries that their hashes need.
func (h *hashes) dropDue() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.due = nil
}

// next returns the oldest queued compaction. ok is false if the queue has no compaction at or below the given revision.
func (h *hashes) next(compact int64) (c mvcc.Compaction, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.due) == 0 || h.due[0].Revision > compact {
		return c, false
	}
	return h.due[0], true
}

// finish removes c from the queue and, if err is nil, stores the hash of c. Nothing happens if dropDue has already removed c.
func (h *hashes) finish(c mvcc.Compaction, sum uint32, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.due) == 0 || h.due[0] != c {
		return
	}
	if h.due = h.due[1:]; err != nil {
		return
	}
	h.stored = append(h.stored, Hash{Sum: sum, Revision: c.Revision, Compact: c.Before})
	slices.SortFunc(h.stored, func(a, b Hash) int { return cmp.Compare(a.Revision, b.Revision) })
	h.stored = h.stored[max(len(h.stored)-rememberedHashes, 0):]
}

func (h *hashes) at(rev int64) (Hash, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	i := slices.IndexFunc(h.stored, func(sum Hash) bool { return sum.Revision == rev })
	if i < 0 {
		return Hash{}, false
	}
	return h.stored[i], true
}

// hashCompactions hashes the compactions up to ix.Compact. Prune calls it first, because the hashes cover entries that Prune will delete.
//
// Hashing is skipped if the log is too large. It is also skipped on a shared log, where another server may delete entries at any time.
// In both cases HashKV computes the hash of the compact revision on request, as a restarted etcd does.
func (s *Store) hashCompactions(ctx context.Context, ix *mvcc.Index, pause func(context.Context) error) error {
	if _, due := s.hashes.next(ix.Compact); !due {
		return nil
	}
	if s.shared != nil || s.opts.NoCompactionHashes || !s.hashable() {
		s.hashes.dropDue()
		return nil
	}
	for c, due := s.hashes.next(ix.Compact); due; c, due = s.hashes.next(ix.Compact) {
		sum, err := s.sum(ctx, ix, ix.NewCompactionHasher(c), pause)
		if err == nil {
			err = s.refresh(ctx)
		}
		// A copy from another member may have replaced the log since the last survey. That member may have scrubbed what the hash needs.
		if s.epoch() != s.scrubber.backlog.epoch {
			s.hashes.dropDue()
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		s.hashes.finish(c, sum, err)
		// A damaged entry costs only the hash. The scrub must go on, because it may be what removes the entry.
		if err != nil && !errors.Is(err, drivers.ErrCorrupt) {
			return fmt.Errorf("hash the compaction at %d: %w", c.Revision, err)
		}
	}
	return nil
}

// hashable reports whether the log is small enough to be read at each compaction. If a hold sets a limit, the size includes the retained
// entries. Until this server has found all retained entries (backlogComplete), the size is unknown and hashable returns false.
func (s *Store) hashable() bool {
	if s.scrubber.holds.limited() && !s.scrubber.backlogComplete() {
		return false
	}
	_, bytes := s.scrubber.needed()
	return bytes <= s.opts.maxHashedBytes
}
