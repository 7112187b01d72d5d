package sqllog

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Change is one change of a key in the log. Its revision may already have been compacted.
type Change struct {
	Key string
	mvcc.Version
	Value []byte
	// Gone is set if the value was scrubbed (deleted from the log) before it could be read.
	Gone bool
	// User names the user who made the change. It is empty if authentication was off, or if the server itself made the change.
	User string
	// Certificate is the name in the client's certificate, if authentication was off and the log records the name.
	Certificate string
	// Cause says why the key was deleted.
	Cause mvcc.Cause
	// Folded is set if the change stands for so many deletions, from Key to LastKey. See Wanted.Fold.
	Folded  int64
	LastKey string
	// Written is the time at which the change's batch was written, in Unix milliseconds by the clock of the server that wrote it. Only
	// the last entry of a batch stores the time. If that entry was scrubbed, Written comes from the next entry that stores a time.
	Written int64
}

// Wanted is a filter that selects changes.
type Wanted struct {
	Keys mvcc.Range
	// Except lists the key ranges to leave out.
	Except []mvcc.Range
	// Containing, if not empty, selects only the keys that contain one of these strings.
	Containing []string
	// Only, if set, selects only the keys for which it returns true.
	Only func(key string) bool
	// From and To are the first and the last revision; 0 is no bound.
	From, To int64
	// Newest puts the newest change first. By default the oldest is first.
	Newest bool
	// Limit is the maximum number of changes; 0 is no limit.
	Limit int64
	// KeysOnly leaves out the values.
	KeysOnly bool
	// Fold, if above 1, makes one Change of each log entry that deletes at least so many wanted keys. It counts as one for Limit.
	Fold int

	// readable reports whether the caller may read a key. If nil, the caller may read all keys.
	readable func(key string) bool
}

func (w *Wanted) has(key string) bool {
	return w.Keys.Contains(key) && (w.readable == nil || w.readable(key)) && !slices.ContainsFunc(w.Except, func(r mvcc.Range) bool { return r.Contains(key) }) &&
		(w.Only == nil || w.Only(key)) &&
		(len(w.Containing) == 0 || slices.ContainsFunc(w.Containing, func(part string) bool { return strings.Contains(key, part) }))
}

// Extent describes how much history the log has.
type Extent struct {
	// Rev and Compact are the current and the compact revision.
	Rev, Compact int64
	// Complete is the first revision of the complete history. Changes of earlier revisions may be missing.
	Complete int64
	// end is the last position of the log when the Extent was made.
	end int64
}

// ErrNotKept means that the log no longer has the state at a revision.
var ErrNotKept = errors.New("the log does not go back that far")

// Has returns nil if the log has the complete state at rev, and ErrNotKept otherwise.
func (e *Extent) Has(rev int64) error {
	if rev+1 < e.Complete {
		return fmt.Errorf("revision %d: %w: it is complete only from revision %d on", rev, ErrNotKept, e.Complete)
	}
	return nil
}

// Extent returns how much history this server's log has. It needs no leader. A concurrent scrub may shorten the history.
func (s *Store) Extent(ctx context.Context) (Extent, error) {
	if err := s.divergedErr(); err != nil {
		return Extent{}, err
	}
	if err := s.refresh(ctx); err != nil {
		return Extent{}, err
	}
	ix := s.index.Load()
	scrubbed, err := s.scrubMark(ctx)
	if err != nil {
		return Extent{}, s.readFailed(ctx, err)
	}
	e := Extent{Rev: ix.Rev, Compact: ix.Compact, end: ix.End.Position, Complete: max(ix.Begun+1, 1)}
	if ix.CheckWhole() != nil {
		e.Complete = ix.Rev + 2 // a standby's half copy has gaps, so not even its last revision is of use
		return e, nil
	}
	if scrubbed == 0 || ix.Compact <= 0 {
		return e, nil
	}
	// The log has every entry after the highest scrubbed position. So the history is complete from the first revision whose entries all
	// come after that position. That revision is ix.Compact+1 at the latest, because only compacted changes are scrubbed.
	first, err := s.changeAfter(ctx, scrubbed, ix.End.Position)
	from := first.Main
	switch {
	case err != nil:
		return Extent{}, s.readFailed(ctx, err)
	case first.Main == 0:
		from = ix.Rev + 1
	case first.Sub > 0:
		from++
	}
	e.Complete = max(e.Complete, min(from, ix.Compact+1))
	return e, nil
}

// scrubMark returns the highest position that was scrubbed (deleted from the log). The call needs no leader.
func (s *Store) scrubMark(ctx context.Context) (int64, error) {
	if s.replica != nil {
		return s.replica.Known().Scrubbed, nil
	}
	bounds, err := s.log.ReadIndex(ctx)
	return bounds.Scrubbed, err
}

// scanRecords calls fn for each log entry that opts selects. fn receives the entry and the record decoded from it.
func (s *Store) scanRecords(ctx context.Context, opts drivers.ScanOptions, fn func(*drivers.Entry, mvcc.Record) error) error {
	return s.log.Scan(ctx, opts, func(entries []drivers.Entry) error {
		for i := range entries {
			r, err := mvcc.Decode(&entries[i])
			if err == nil {
				err = fn(&entries[i], r)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// changeAfter returns the first key change or mvcc.KindMarker entry in (position, upTo], or the zero Version if there is none.
func (s *Store) changeAfter(ctx context.Context, position, upTo int64) (v mvcc.Version, err error) {
	for n := int64(firstScanEntries); position < upTo && v.Main == 0 && err == nil; n *= 2 {
		to := min(position+n, upTo)
		err = s.scanRecords(ctx, drivers.ScanOptions{After: position, UpTo: to}, func(entry *drivers.Entry, r mvcc.Record) error {
			switch {
			case len(r.Changes) > 0:
				v = r.Changes[0].Version
				return errEnough
			case r.Marker > 0:
				v = mvcc.Version{Main: r.Marker, Position: entry.Position}
				return errEnough
			}
			return nil
		})
		position = to
	}
	if errors.Is(err, errEnough) {
		err = nil
	}
	return v, err
}

// firstScanEntries is how many entries changeAfter and writtenAfter read in their first scan. Each further scan is twice as large.
const firstScanEntries = 256

// writtenAfter returns the time of the first batch that ends after a position, or 0 if there is none.
func (s *Store) writtenAfter(ctx context.Context, position int64) (at int64, err error) {
	end := s.index.Load().End.Position
	for n := int64(firstScanEntries); position < end && at == 0 && err == nil; n *= 2 {
		upTo := min(position+n, end)
		err = s.log.Scan(ctx, drivers.ScanOptions{After: position, UpTo: upTo, Times: true}, func(entries []drivers.Entry) error {
			for i := range entries {
				if at = entries[i].Written; at != 0 {
					return errEnough
				}
			}
			return nil
		})
		position = upTo
	}
	if errors.Is(err, errEnough) {
		err = nil
	}
	return at, err
}

// positionBefore returns the position that divides the log at revision rev. Changes before rev are at or below that position, and all
// other changes are above it. The search covers the positions [0, end].
func (s *Store) positionBefore(ctx context.Context, rev, end int64) (int64, error) {
	lo, hi := int64(0), end // changes up to position lo have revisions < rev; changes after hi have revisions >= rev
	for lo < hi {
		mid := lo + (hi-lo)/2
		v, err := s.changeAfter(ctx, mid, hi)
		if err != nil {
			return 0, s.readFailed(ctx, err)
		}
		if v.Main == 0 || v.Main >= rev {
			hi = mid
		} else {
			lo = v.Position
		}
	}
	return lo, nil
}

// Hidden reports whether the caller lacks the right to read some part of a range.
func (s *Store) Hidden(ctx context.Context, keys mvcc.Range) bool {
	return s.Index().CheckRead(CallerOf(ctx), keys) != nil
}

// Changes calls fn with the changes in the log that match w and that the caller may read. fn may keep the slices. If fn returns
// an error, Changes stops and returns that error.
func (s *Store) Changes(ctx context.Context, e Extent, w Wanted, fn func([]Change) error) error {
	lo, hi := int64(0), e.end
	var err error
	if w.readable, err = s.index.Load().Readable(CallerOf(ctx)); err != nil {
		return err
	}
	if w.From > 0 {
		if lo, err = s.positionBefore(ctx, w.From, e.end); err != nil {
			return err
		}
	}
	if w.To > 0 && w.To < math.MaxInt64 {
		if hi, err = s.positionBefore(ctx, w.To+1, e.end); err != nil {
			return err
		}
	}
	left := w.Limit
	found := 0
	var ends *mvcc.LeaseEnds
	for win := (&windows{lo: lo, hi: hi, newest: w.Newest}); win.next(found); {
		changes, err := s.window(ctx, win, &w)
		if err != nil {
			return err
		}
		if found = len(changes); w.Newest {
			slices.Reverse(changes)
		}
		if w.Limit > 0 && int64(len(changes)) > left {
			changes = changes[:left]
		}
		left -= int64(len(changes))
		if ends, err = s.explain(ctx, e, changes, ends); err != nil {
			return err
		}
		if err := s.deliver(ctx, changes, w.KeysOnly, fn); err != nil {
			return err
		}
		if w.Limit > 0 && left == 0 {
			return nil
		}
	}
	return s.divergedErr()
}

// explain sets the causes of deletions that do not record theirs. The first such deletion makes it read the log's metas. It returns what
// it has read, which the caller passes to the next call.
func (s *Store) explain(ctx context.Context, e Extent, changes []Change, ends *mvcc.LeaseEnds) (*mvcc.LeaseEnds, error) {
	for i := range changes {
		c := &changes[i]
		if !c.Tombstone() || c.Cause.Reason != mvcc.ReasonUnknown {
			continue
		}
		if ends == nil {
			ends = new(mvcc.LeaseEnds)
			if err := s.log.Scan(ctx, drivers.ScanOptions{UpTo: e.end, Times: true}, ends.Add); err != nil {
				return nil, s.readFailed(ctx, err)
			}
		}
		c.Cause = ends.Of(c.Main)
	}
	return ends, nil
}

// window reads the current window of the log, the positions in (win.after, win.upTo]. It returns the changes that match the filter w,
// oldest first and without values. To limit memory use, it shortens the window when the total size of the changes reaches windowBytes.
func (s *Store) window(ctx context.Context, win *windows, w *Wanted) (changes []Change, err error) {
	untimed, bytes := 0, 0
	err = s.log.Scan(ctx, drivers.ScanOptions{After: win.after, UpTo: win.upTo, Times: true}, func(entries []drivers.Entry) error {
		win.read += len(entries)
		for i := range entries {
			if bytes >= windowBytes {
				if win.narrow(entries[i].Position - 1); !win.newest {
					return errEnough
				}
				changes, untimed, bytes = nil, 0, 0
			}
			r, err := mvcc.Decode(&entries[i])
			if err != nil {
				return err
			}
			n := len(changes)
			changes = AppendChanges(changes, &r, w.Fold, func(ev *mvcc.Event) bool {
				return w.has(ev.Key) && ev.Main >= w.From && (w.To == 0 || ev.Main <= w.To)
			})
			for ; n < len(changes); n++ {
				bytes += changes[n].textBytes() + changeBytes
			}
			if at := entries[i].Written; at != 0 {
				for ; untimed < len(changes); untimed++ {
					changes[untimed].Written = at
				}
			}
		}
		return nil
	})
	if errors.Is(err, errEnough) {
		err = nil
	}
	if err == nil && untimed < len(changes) {
		var at int64
		at, err = s.writtenAfter(ctx, win.upTo)
		for ; untimed < len(changes); untimed++ {
			changes[untimed].Written = at
		}
	}
	return changes, s.readFailed(ctx, err)
}

// AppendChanges appends the wanted changes of a log entry, without values and times. Wanted.Fold explains fold.
func AppendChanges(changes []Change, r *mvcc.Record, fold int, want func(*mvcc.Event) bool) []Change {
	first, n := len(changes), 0
	for i := range r.Changes {
		ev := &r.Changes[i]
		if !want(ev) {
			continue
		}
		if n++; fold > 1 && n >= fold {
			changes = changes[:first+1]
			changes[first].Folded, changes[first].LastKey = int64(n), ev.Key
			continue
		}
		changes = append(changes, Change{Key: ev.Key, Version: ev.Version, User: r.By, Certificate: r.Certificate, Cause: r.Cause})
	}
	return changes
}

func (c *Change) textBytes() int {
	return len(c.Key) + len(c.LastKey) + len(c.User) + len(c.Certificate)
}

// These limits keep each slice of changes small, so that a client receives a slice within seconds.
// A single change may exceed changesBytes.
const (
	changesAtOnce = 500
	changesBytes  = 128 << 10
)

// deliver fetches the values and passes the changes to fn in parts. Each part is a copy, so its values can be freed when fn is done.
func (s *Store) deliver(ctx context.Context, changes []Change, keysOnly bool, fn func([]Change) error) error {
	for len(changes) > 0 {
		n, bytes := 0, 0
		for n < len(changes) && n < changesAtOnce && (n == 0 || bytes+int(changes[n].Size)+changes[n].textBytes() <= changesBytes) {
			bytes += int(changes[n].Size) + changes[n].textBytes()
			n++
		}
		some := slices.Clone(changes[:n])
		if !keysOnly {
			if err := s.fill(ctx, some); err != nil {
				return err
			}
		}
		if err := fn(some); err != nil {
			return err
		}
		changes = changes[n:]
	}
	return nil
}

// fill fetches the values of changes from the log, without using the cache. It sets Gone for each value that is no longer in the log.
func (s *Store) fill(ctx context.Context, changes []Change) error {
	var positions []int64
	var at []int
	for i := range changes {
		if c := &changes[i]; !c.Tombstone() && c.Size > 0 {
			positions, at = append(positions, c.Position), append(at, i)
		}
	}
	values := make([][]byte, len(positions))
	err := s.healedValues(ctx, positions, values, changes)
	if errors.Is(err, drivers.ErrScrubbed) {
		// Find out which values were scrubbed.
		for i := range positions {
			values[i] = nil
			if err = s.log.Values(ctx, positions[i:i+1], values[i:i+1]); errors.Is(err, drivers.ErrScrubbed) {
				changes[at[i]].Gone, err = true, nil
			}
			if err != nil {
				break
			}
		}
	}
	if errors.Is(err, drivers.ErrCorrupt) {
		return s.readDamaged(err, changes)
	}
	if err != nil {
		return s.readFailed(ctx, err)
	}
	for i, v := range values {
		changes[at[i]].Value = v
	}
	return nil
}

// windows splits the log into ranges of positions ("windows"), and visits them forward or backward. It adapts the window size, so that
// each window yields a limited number of results (the changes that the caller finds in it).
type windows struct {
	lo, hi      int64 // the positions in (lo, hi] are not read yet
	size        int64 // 0 before the first window
	newest      bool
	after, upTo int64 // the current window
	read        int   // the number of entries read from the current window
}

const (
	minWindow = 1 << 10 // minimum positions in a window
	// maxWindow is the maximum number of positions in a window. Windows grow in ranges of the log where most entries were deleted.
	// Without a limit, a very large window could then reach a range that is full of entries.
	maxWindow     = 1 << 20
	windowEntries = 1 << 15 // windows grow until they have about this many entries
	windowChanges = 1000    // windows shrink when they have this many results
	windowBytes   = 4 << 20 // a window ends early when its results take this much memory
	changeBytes   = 192     // assumed size of a result, without its key
)

func backward(lo, hi int64) *windows { return &windows{lo: lo, hi: hi, newest: true} }

// next moves to the next window, and reports whether there is one. The argument is the number of results in the previous window.
func (w *windows) next(found int) bool {
	switch {
	case w.size == 0:
		w.size = minWindow
	case found >= windowChanges || w.read > windowEntries:
		w.size = max(w.size/2, minWindow)
	case 2*w.read <= windowEntries:
		w.size = min(2*w.size, maxWindow)
	}
	w.read = 0
	if w.lo >= w.hi {
		return false
	}
	if w.newest {
		w.after, w.upTo = max(w.hi-w.size, w.lo), w.hi
		w.hi = w.after
	} else {
		w.after, w.upTo = w.lo, min(w.lo+w.size, w.hi)
		w.lo = w.upTo
	}
	return true
}

// narrow splits the current window after a position. Going forward, the window keeps the older part. Going backward, it keeps the newer
// part. The other part is left for later windows.
func (w *windows) narrow(position int64) {
	if w.newest {
		w.after, w.hi = position, position
	} else {
		w.upTo, w.lo = position, position
	}
}
