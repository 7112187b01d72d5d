package sqllog

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/damage"
)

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
