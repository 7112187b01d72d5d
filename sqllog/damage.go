package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Damage
//
// The driver notices damage (rule DR7 in package drivers). The store keeps its effect small:
//
//   - A request fails over a damaged value only if it needs that value. Its error is a *damage.Error that names the key.
//   - Damage that a read meets never changes Store.Failure. A restart repairs nothing, and a server with a damaged meta cannot
//     load its log again. So the running server must go on with what it can still read.
//   - A damaged value never stops a write, a compaction, a scrub, or the following of other servers.
//   - A damaged entry is logged when it enters the list. It leaves the list only after a read has found it intact or scrubbed.

// damages is what a store knows of damage in its log.
type damages struct {
	list *damage.List
	// unreadable has the listed positions at which a scan fails.
	unreadable sync.Map
	healer     Healer // may be nil
	// unplaced counts the reads that met damage at an unknown position. The first "placed" of them happened before the last complete
	// round of the patrol began, so their damage is listed by now, or gone.
	unplaced, placed atomic.Int64
	reminder         logging.Reminder
	// interval and lastRound are the fields of damage.Stats.
	interval, lastRound atomic.Int64
}

// readDamaged records an ErrCorrupt of a read, and returns the error for the request. The changes name the values that the read asked
// for. They may be nil: the index then names the values.
func (s *Store) readDamaged(err error, changes []Change) error {
	if _, named := errors.AsType[*damage.Error](err); named {
		return err
	}
	bad, ok := errors.AsType[*drivers.DamagedValues](err)
	if !ok {
		s.damages.unplaced.Add(1)
		s.damages.changed()
		if s.damages.reminder.Due("damaged") {
			s.opts.Logger.Error("a read has met damage in the log", "error", err)
		}
		return fmt.Errorf("%w: %w", ErrStorage, &damage.Error{Cause: err})
	}
	names := s.namesOf(bad.Positions, changes)
	e := &damage.Error{Count: len(bad.Positions), Cause: err}
	for _, position := range bad.Positions {
		// A value without a name was pruned from the index during the read. The patrol lists it, unless a scrub comes first.
		if v, ok := names[position]; ok {
			e.Values = append(e.Values, v)
			s.listValue(position, v, bad.Advice)
		}
	}
	return fmt.Errorf("%w: %w", ErrStorage, e)
}

// namesOf returns the keys and revisions of the values at the given ascending positions. It asks the index, because the row of a value
// may have vanished. That search visits every version, so the changes and the list are tried first.
func (s *Store) namesOf(positions []int64, changes []Change) map[int64]damage.Value {
	names := make(map[int64]damage.Value, len(positions))
	name := func(key string, v *mvcc.Version) {
		if _, wanted := slices.BinarySearch(positions, v.Position); wanted {
			names[v.Position] = damage.Value{Key: key, Revision: v.Main}
		}
	}
	for i := range changes {
		name(changes[i].Key, &changes[i].Version)
	}
	for _, position := range positions {
		if v, _ := s.damages.list.Get(position); v.Revision > 0 {
			names[position] = v
		}
	}
	if len(names) == len(positions) {
		return names
	}
	for key, v := range s.Index().Puts() {
		if name(key, v); len(names) == len(positions) {
			break
		}
	}
	return names
}

// listValue lists a damaged value, and logs it if it is new. v is zero if the entry is not a put.
func (s *Store) listValue(position int64, v damage.Value, advice string) {
	if !s.damages.list.Add(position, v) {
		return
	}
	defer s.damages.changed()
	if v.Revision == 0 {
		s.opts.Logger.Error("an entry's value is damaged, but no request needs it", "position", position, "advice", advice)
		return
	}
	ix := s.Index()
	now := ix.Get(v.Key, ix.Rev)
	current := now != nil && now.Position == position
	s.opts.Logger.Error("a stored value is damaged", "key", v.Key, "revision", v.Revision, "current", current, "position", position,
		"remedy", "keep the server running, and run keelson status", "advice", advice)
}

// scanDamage collects the damaged values of a scan with ScanOptions.Damaged.
type scanDamage struct {
	changes []Change // at most damage.MaxListed; only Position is set for an entry that is not a put
	needed  damage.Error
}

// see notes an entry if it is damaged. The argument err is what the reader of the entry returned. If the reader needed a damaged
// value, see keeps that for Store.settle and returns nil, so that the scan finds all such values.
func (d *scanDamage) see(e *drivers.Entry, err error) error {
	if !e.Damaged {
		return err
	}
	c := Change{Version: mvcc.Version{Position: e.Position}}
	if r, err := mvcc.Decode(e); err == nil && len(r.Changes) > 0 && !r.Changes[0].Tombstone() {
		c.Key, c.Version = r.Changes[0].Key, r.Changes[0].Version
	}
	if len(d.changes) < damage.MaxListed {
		d.changes = append(d.changes, c)
	}
	if _, needed := errors.AsType[*drivers.DamagedValues](err); !needed {
		return err
	}
	if d.needed.Count++; d.needed.Count <= damage.MaxListed {
		d.needed.Values = append(d.needed.Values, damage.Value{Key: c.Key, Revision: c.Main})
	}
	return nil
}

// settle lists the damaged values that a scan has seen. It returns the request's error if the scan's reader needed any of them. Call it
// after the scan, because it reads from the log.
func (s *Store) settle(ctx context.Context, d *scanDamage) error {
	d.needed.Cause = drivers.ErrCorrupt
	for i, c := range d.changes {
		if _, listed := s.damages.list.Get(c.Position); listed && (i > 0 || d.needed.Count == 0) {
			continue
		}
		// A scan only marks the entry. The driver's advice comes with the error of a direct read.
		err := s.log.Values(ctx, []int64{c.Position}, make([][]byte, 1))
		if err == nil || errors.Is(err, drivers.ErrScrubbed) {
			continue // healed or scrubbed meanwhile
		}
		advice := ""
		if bad, ok := errors.AsType[*drivers.DamagedValues](err); ok {
			advice = bad.Advice
			d.needed.Cause = fmt.Errorf("%w. %s", drivers.ErrCorrupt, advice)
		}
		s.listValue(c.Position, damage.Value{Key: c.Key, Revision: c.Main}, advice)
	}
	if d.needed.Count == 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrStorage, &d.needed)
}

// scanFailed returns the request's error for a scan that has failed. Unlike readFailed, it records no failure for the health checks.
func (s *Store) scanFailed(err error) error {
	if errors.Is(err, drivers.ErrCorrupt) {
		return s.readDamaged(err, nil)
	}
	return err
}

// DamageStats returns the figures on damage for metrics.
func (s *Store) DamageStats() damage.Stats {
	d := &s.damages
	stats := damage.Stats{LastRound: d.lastRound.Load()}
	stats.Damaged, stats.Found = d.list.Counts()
	if d.unplaced.Load() > d.placed.Load() {
		stats.Damaged = max(stats.Damaged, 1)
	}
	if s.patrols() {
		stats.Interval = time.Duration(d.interval.Load())
	}
	if c, ok := s.log.(drivers.Checksummed); ok {
		i := c.Integrity()
		stats.Healed, stats.Unchecked = i.Healed, i.Unchecked
	}
	return stats
}

// The code below lets a Healer see the store's damage, and repair it.

// Healer looks after the damage that the driver could not heal.
type Healer interface {
	// Changed is called when the result of Store.Damage may have changed. It must not block.
	Changed()
	// Await reports whether a read should try these damaged values again. It may wait for a few seconds, also in the commit loop.
	Await(ctx context.Context, positions []int64) bool
}

// SetHealer must be called before any other use of the store.
func (s *Store) SetHealer(h Healer) { s.damages.healer = h }

func (d *damages) changed() {
	if d.healer != nil {
		d.healer.Changed()
	}
}

// healedValues is like drivers.Log.Values, but gives the healer its chance. See readDamaged for the changes.
func (s *Store) healedValues(ctx context.Context, positions []int64, dst [][]byte, changes []Change) error {
	err := s.log.Values(ctx, positions, dst)
	if err == nil || s.damages.healer == nil {
		return err
	}
	bad, ok := errors.AsType[*drivers.DamagedValues](err)
	if !ok {
		return err
	}
	_ = s.readDamaged(err, changes) // only to list the values
	if !s.damages.healer.Await(ctx, bad.Positions) {
		return err
	}
	return s.log.Values(ctx, positions, dst)
}

// Damage returns the entries that are known to be damaged, by position. It does no I/O. unplaced is set if a read has met damage
// that may not be among them: see Locate.
func (s *Store) Damage() (entries []damage.Entry, unplaced bool) {
	d, ix := &s.damages, s.Index()
	for _, position := range d.list.Positions() {
		v, _ := d.list.Get(position)
		liveAt := func(revision int64) bool {
			version := ix.Get(v.Key, revision)
			return version != nil && version.Position == position
		}
		e := damage.Entry{Position: position, Value: v}
		switch _, unreadable := d.unreadable.Load(position); {
		case unreadable:
			e.Harm = damage.Unreadable
		case v.Revision == 0:
		case liveAt(ix.Rev):
			e.Harm = damage.Current
		case v.Revision > ix.Compact, liveAt(ix.Compact):
			e.Harm = damage.Old
		}
		entries = append(entries, e)
	}
	return entries, d.unplaced.Load() > d.placed.Load()
}

// Examine reads one entry past the cache. It lists the entry if it is damaged, and otherwise takes it off the list. It
// returns the size of an intact value. An error means that the log cannot be read now.
func (s *Store) Examine(ctx context.Context, position int64) (size int, _ error) {
	d := &s.damages
	var seen scanDamage
	opts := drivers.ScanOptions{After: position - 1, UpTo: position, Values: true, Damaged: true}
	err := s.log.Scan(ctx, opts, func(entries []drivers.Entry) error {
		for i := range entries {
			_ = seen.see(&entries[i], nil) // returns its second argument
			size += len(entries[i].Value)
		}
		return nil
	})
	switch {
	case ctx.Err() != nil:
		return 0, ctx.Err()
	case s.meansDamage(ctx, err):
		s.listUnreadable(position, err)
		return 0, nil
	case err != nil:
		return 0, err
	}
	d.unreadable.Delete(position)
	if len(seen.changes) > 0 {
		return 0, s.settle(ctx, &seen)
	}
	if _, listed := d.list.Get(position); listed {
		d.list.Remove(position)
		s.opts.Logger.Info("a damaged entry is healed or scrubbed", "position", position)
		d.changed()
	}
	return size, nil
}

// Locate reads the whole log at the patrol's pace, so that the damage which earlier reads have met is listed, or known to be gone.
func (s *Store) Locate(ctx context.Context) error { return s.locate(ctx, patrolRate) }

// Reread is like Locate, at the pace for an operator who waits.
func (s *Store) Reread(ctx context.Context) error { return s.locate(ctx, 64*patrolRate) }

// Traces returns false if the log shows none, if it cannot be read now, or if another server is the one that patrols.
func (s *Store) Traces(ctx context.Context) (_ drivers.Traces, ok bool) {
	log, ok := s.log.(drivers.Exposed)
	if !ok || !s.patrols() {
		return drivers.Traces{}, false
	}
	traces, err := log.Traces(ctx)
	return traces, err == nil
}

func (s *Store) locate(ctx context.Context, rate float64) error {
	unplaced := s.damages.unplaced.Load()
	p := patroller{store: s, pace: pace{rate: rate}, locating: true}
	if err := p.read(ctx, 0, s.Index().End.Position); err != nil {
		return err
	}
	s.damages.placed.Store(unplaced)
	s.damages.changed()
	return nil
}

// Cached returns a value if the cache has it. The caller must not modify it.
func (s *Store) Cached(position int64) ([]byte, bool) { return s.cache.get(position) }

// Mend offers a value for a listed position. The log takes it only if it matches the entry's checksum. Mend reports whether the
// position is off the list afterwards.
func (s *Store) Mend(ctx context.Context, position int64, value []byte) (bool, error) {
	_, listed := s.damages.list.Get(position)
	mender, ok := s.log.(drivers.Mender)
	if !listed || !ok {
		return !listed, nil
	}
	if proven, err := mender.MendValue(ctx, position, value); err != nil || !proven {
		return false, err
	}
	_, err := s.Examine(ctx, position)
	_, listed = s.damages.list.Get(position)
	return !listed, err
}
