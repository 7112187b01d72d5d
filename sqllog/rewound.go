package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Rewound describes a key that has changed since the revision passed to Store.Rewound.
type Rewound struct {
	Key string
	// Then is the key's version at that revision, and Now is its current version. A tombstone or the zero Version
	// means that the key is absent.
	Then, Now mvcc.Version
	Value     []byte // the value of the old version (Then)
	// Same is set if the two versions have the same value and lease.
	Same bool
	// LeaseEnded is set if the old version's lease is known to have ended. A new lease with the same ID does not clear the flag.
	LeaseEnded bool
	// Written is the time at which the old version was written. See Change.Written.
	Written int64
}

// MaxRewoundKeys is the maximum number of changed keys that Store.Rewound handles.
const MaxRewoundKeys = 1 << 20

// ErrTooMany means that more than MaxRewoundKeys keys have changed.
var ErrTooMany = fmt.Errorf("more than %d keys have changed since then", MaxRewoundKeys)

// Rewound reports the old state, at revision rev, of each key that has changed after rev. It passes the keys to fn in sorted order,
// and fn may keep the slices. A key is included only if it matches w and the caller may read it. Keys that were both created and
// deleted after rev are left out. Rewound returns ErrNotKept if the log no longer has a needed version.
func (s *Store) Rewound(ctx context.Context, e Extent, rev int64, w Wanted, fn func([]Rewound) error) error {
	if err := e.Has(rev); err != nil {
		return err
	}
	readable, err := s.index.Load().Readable(CallerOf(ctx))
	if err != nil {
		return err
	}
	w.readable = readable
	start, err := s.positionBefore(ctx, rev+1, e.end)
	if err != nil {
		return err
	}
	changed, err := s.changedIn(ctx, &w, start, e.end)
	if err != nil {
		return err
	}
	if err := s.stateAt(ctx, changed, start, &w); err != nil {
		return err
	}
	leases := map[int64]bool{}
	for _, c := range changed {
		if c.then.Lease != 0 {
			leases[c.then.Lease] = false
		}
	}
	if err := s.endedIn(ctx, leases, start, e.end); err != nil {
		return err
	}
	// Check again that the log has the state at rev. A concurrent scrub may have removed entries before the scans above read them.
	now, err := s.Extent(ctx)
	if err == nil {
		err = now.Has(rev)
	}
	if err != nil {
		return err
	}
	keys := make([]string, 0, len(changed))
	for k, c := range changed {
		switch {
		case !c.known:
			return fmt.Errorf("read %q at revision %d: %w: a compaction at revision %d has removed it", k, rev, ErrNotKept, s.index.Load().Compact)
		case c.then.Main == 0 && c.now.Tombstone():
			continue
		}
		keys = append(keys, k)
	}
	slices.Sort(keys)
	for len(keys) > 0 {
		n, bytes := 0, 0
		for ; n < len(keys) && n < changesAtOnce; n++ {
			// Count the size of the current value too, because s.rewound may read it to compare it with the old value.
			bytes += len(keys[n]) + int(changed[keys[n]].then.Size) + int(changed[keys[n]].now.Size)
			if n > 0 && bytes > changesBytes {
				break
			}
		}
		some, err := s.rewound(ctx, changed, keys[:n])
		if err != nil {
			return err
		}
		for i := range some {
			some[i].LeaseEnded = leases[some[i].Then.Lease]
		}
		if err := fn(some); err != nil {
			return err
		}
		keys = keys[n:]
	}
	return s.divergedErr()
}

// changed holds a key's first and last change after a revision, and its version at that revision.
type changed struct {
	first, now, then mvcc.Version
	written          int64
	known            bool // whether the field "then" is valid; a valid zero Version means that the key did not exist
}

// changedIn returns the keys that match w and that changed at a position in (after, upTo].
func (s *Store) changedIn(ctx context.Context, w *Wanted, after, upTo int64) (keys map[string]*changed, err error) {
	keys = map[string]*changed{}
	if after >= upTo {
		return keys, nil
	}
	err = s.scanRecords(ctx, drivers.ScanOptions{After: after, UpTo: upTo}, func(_ *drivers.Entry, r mvcc.Record) error {
		for _, ev := range r.Changes {
			if !w.has(ev.Key) {
				continue
			}
			c := keys[ev.Key]
			if c == nil {
				if len(keys) == MaxRewoundKeys {
					return ErrTooMany
				}
				// If the first change created the key (Count is 1), the earlier state is known: the key did not exist.
				c = &changed{first: ev.Version, known: ev.Count == 1}
				keys[ev.Key] = c
			}
			c.now = ev.Version
		}
		return nil
	})
	if errors.Is(err, ErrTooMany) {
		return nil, ErrTooMany
	}
	return keys, s.readFailed(ctx, err)
}

// endedIn sets leases[id] for each lease revoked in (after, upTo]. To limit memory, it ignores leases that are not in the map.
func (s *Store) endedIn(ctx context.Context, leases map[int64]bool, after, upTo int64) error {
	if len(leases) == 0 || after >= upTo {
		return nil
	}
	err := s.scanRecords(ctx, drivers.ScanOptions{After: after, UpTo: upTo}, func(_ *drivers.Entry, r mvcc.Record) error {
		if _, ok := leases[r.Revoked]; ok {
			leases[r.Revoked] = true
		}
		return nil
	})
	return s.readFailed(ctx, err)
}

// stateAt finds the version that each key had at the given log position. It reads the log backward from that position.
func (s *Store) stateAt(ctx context.Context, keys map[string]*changed, position int64, w *Wanted) error {
	unknown := 0
	for _, c := range keys {
		if !c.known {
			unknown++
		}
	}
	found := 0
	for win := backward(0, position); unknown > 0 && win.next(found); {
		changes, err := s.window(ctx, win, &Wanted{Keys: w.Keys, Except: w.Except, Containing: w.Containing})
		if err != nil {
			return err
		}
		found = len(changes)
		for _, c := range slices.Backward(changes) {
			k := keys[c.Key]
			if k == nil || k.known || k.then.Main > 0 {
				continue
			}
			// c is the key's old state only if no version is missing between c and k.first. If k.first is a put, a missing version shows
			// as a gap in the Count fields. If k.first is a tombstone, no version can be missing: older versions are scrubbed first,
			// and c is still in the log.
			k.then, k.written = c.Version, c.Written
			isPredecessor := k.first.Tombstone() || c.Count == k.first.Count-1 && c.Create == k.first.Create
			k.known = !c.Tombstone() && isPredecessor
			if k.known {
				unknown--
			}
		}
	}
	return nil
}

// rewound fetches the values of keys, and builds their results.
func (s *Store) rewound(ctx context.Context, all map[string]*changed, keys []string) ([]Rewound, error) {
	then, now := make([]Change, len(keys)), make([]Change, len(keys))
	for i, k := range keys {
		then[i].Key, then[i].Version = k, all[k].then
		if c := all[k]; c.now.Size == c.then.Size && c.now.Lease == c.then.Lease && !c.now.Tombstone() {
			now[i].Key, now[i].Version = k, c.now
		}
	}
	if err := s.fill(ctx, then); err != nil {
		return nil, err
	}
	// A rewind may be meant to replace a damaged value. So such a value is no error here: it differs from every old value.
	err := s.fill(ctx, now)
	for bad, ok := errors.AsType[*drivers.DamagedValues](err); ok; bad, ok = errors.AsType[*drivers.DamagedValues](err) {
		for i := range now {
			if slices.Contains(bad.Positions, now[i].Position) {
				now[i] = Change{}
			}
		}
		err = s.fill(ctx, now)
	}
	if err != nil {
		return nil, err
	}
	out := make([]Rewound, len(keys))
	for i, k := range keys {
		c := all[k]
		if then[i].Gone {
			return nil, fmt.Errorf("what %q was: %w", k, ErrNotKept)
		}
		out[i] = Rewound{Key: k, Then: c.then, Now: c.now, Value: then[i].Value, Written: c.written}
		out[i].Same = c.then.Main > 0 && now[i].Main > 0 && !now[i].Gone && string(now[i].Value) == string(then[i].Value)
	}
	return out, nil
}
