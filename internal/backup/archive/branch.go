package archive

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers"
)

// Two clones of a store may go on from the same end of one timeline. The chain then takes the longer history, and the other is a loose
// end. Two servers of one store leave loose ends too, when they upload at once. The names cannot tell the two cases apart. A server
// can, by its log, and leaves a note. A reader with the key can, by the entries.
//
// The loose end of a fork is a branch: a Timeline of its own, which shares the objects before the fork with its trunk.

// IsForked reports whether two histories were written into the timeline. No server continues such a timeline.
func (t *Timeline) IsForked() bool { return len(t.NotesWith(Forked)) > 0 }

// LooseEnds returns the log objects beside the newest span from which no object leads on.
func (t *Timeline) LooseEnds() (tips []*Object) {
	head := t.Head()
	if head == nil || t.Trunk != nil {
		return nil
	}
	known := map[drivers.End]bool{head.End: true}
	for _, o := range t.sources {
		known[o.To] = true
	}
	for _, o := range t.Logs {
		known[o.From] = true
	}
	for _, o := range t.Logs {
		besideHead := head.Bases[0].To.Position < o.To.Position && o.To.Position <= head.End.Position
		if besideHead && !known[o.To] {
			tips = append(tips, o)
			known[o.To] = true
		}
	}
	return tips
}

// LeadingTo returns the log objects from which a chain leads to one of the given objects, including those.
func (t *Timeline) LeadingTo(tips ...*Object) (objects []*Object) {
	wanted := map[drivers.End]bool{}
	for _, o := range tips {
		wanted[o.To] = true
	}
	for _, o := range slices.Backward(t.Logs) {
		if wanted[o.To] {
			objects, wanted[o.From] = append(objects, o), true
		}
	}
	return objects
}

// addBranches lists a branch for each of the loose ends, right after their trunk.
func (s *StoreBackup) addBranches(trunk *Timeline, tips []*Object) {
	for _, tip := range tips {
		objects := trunk.LeadingTo(tip)
		ends := map[drivers.End]bool{}
		for _, o := range objects {
			ends[o.From], ends[o.To] = true, true
		}
		for _, b := range trunk.Bases {
			if ends[b.To] {
				objects = append(objects, b.Parts...)
			}
		}
		t := newTimeline(TimelineID{trunk.ID.Number, tip.Tag}, objects)
		t.Trunk, t.Reason, t.Rank, t.Notes = trunk, Forked, trunk.Rank, trunk.Notes
		s.Timelines = slices.Insert(s.Timelines, slices.Index(s.Timelines, trunk)+1, t)
	}
}

// FindBranches adds the branches that no note reveals. It leaves out those that the identities cannot decrypt.
func (s *StoreBackup) FindBranches(ctx context.Context, identities []age.Identity) error {
	return s.findForks(ctx, &reader{place: s.place, identities: identities})
}

// findForks adds the branches of the newest timeline that no server has noted. Both clones may have stopped before their next listing.
func (s *StoreBackup) findForks(ctx context.Context, r *reader) error {
	t := s.Timelines[0]
	if s.compared || t.IsForked() {
		return nil
	}
	var forks []*Object
	for _, tip := range t.LooseEnds() {
		head := t.Head()
		own, err := r.entryAt(ctx, tip, tip.To.Position)
		var chained drivers.Entry
		if err == nil {
			chained, err = r.entryAt(ctx, head.Logs[head.After(tip.To.Position-1)], tip.To.Position)
		}
		switch {
		case IsBad(err), errors.Is(err, ErrNoIdentity), errors.Is(err, ErrWrongKey):
			// The object was merged away, or a restore could not use it.
		case err != nil:
			return err
		case own.Written != chained.Written || own.Kind != chained.Kind || !bytes.Equal(own.Meta, chained.Meta):
			forks = append(forks, tip)
		}
	}
	s.addBranches(t, forks)
	s.compared = true
	return nil
}

// entryAt returns an entry of a log object, without its value.
func (r *reader) entryAt(ctx context.Context, o *Object, position int64) (drivers.Entry, error) {
	pieces, err := r.pieces(ctx, o)
	if err != nil {
		return drivers.Entry{}, err
	}
	for _, p := range pieces {
		if p.From.Position < position && position <= p.To.Position {
			c, err := r.contents(ctx, p)
			if err != nil {
				return drivers.Entry{}, err
			}
			return c.entries[position-p.From.Position-1], nil
		}
	}
	return drivers.Entry{}, bad(o, "it lacks position %d", position)
}
