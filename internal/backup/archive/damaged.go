package archive

import (
	"context"
	"errors"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// damageNote returns the note that marks an object as damaged. Its name follows from the object's, so a second mark replaces the first.
func damageNote(o *Object) *Object {
	return &Object{Store: o.Store, Timeline: o.Timeline, Kind: KindNote, Reason: Damaged, Tag: uint32(xxhash.Sum64String(o.Name()))}
}

// Marked reports whether a verification has found an object of the timeline damaged.
func (t *Timeline) Marked(o *Object) bool {
	return slices.ContainsFunc(t.Notes, func(n *Object) bool { return n.Reason == Damaged && n.Tag == damageNote(o).Tag })
}

// damageNotes returns the notes that the findings call for, by name.
func damageNotes(all []*Findings) map[string]*Object {
	notes := map[string]*Object{}
	for _, f := range all {
		for _, fault := range f.Faults {
			bad, ok := errors.AsType[*BadObjectError](fault)
			if !ok {
				continue
			}
			if o, ok := parseName(bad.Name); ok && o.Reason != Damaged && o.Reason != Differs { // only the name of a mark counts
				note := damageNote(o)
				notes[note.Name()] = note
			}
		}
	}
	return notes
}

// MarkDamage marks the objects in which Verify has found a fault.
func (s *Store) MarkDamage(ctx context.Context, all []*Findings) error {
	for name, note := range damageNotes(all) {
		if err := s.place.PutObject(ctx, name, Encode(note, nil)); err != nil {
			return err
		}
	}
	return nil
}

// UnmarkIntact removes the marks of all other objects. Verify must have replayed the whole store.
func (s *Store) UnmarkIntact(ctx context.Context, all []*Findings) error {
	wanted := damageNotes(all)
	for _, f := range all {
		for _, note := range f.Timeline.Notes {
			if note.Reason != Damaged || wanted[note.Name()] != nil {
				continue
			}
			if err := s.place.RemoveObject(ctx, note.Name()); err != nil {
				return err
			}
		}
	}
	return nil
}

// FoundDifferent reports whether the last comparison of the timeline with its server has found a difference.
func (t *Timeline) FoundDifferent() bool {
	return slices.ContainsFunc(t.Notes, func(n *Object) bool { return n.Reason == Differs })
}

// MarkDifferent records that the keys of a timeline differ from those of its server.
func (s *Store) MarkDifferent(ctx context.Context, t *Timeline) error {
	if t.FoundDifferent() {
		return nil
	}
	return t.PutNote(ctx, s.place, s.NewNote(t, Differs))
}

// UnmarkDifferent undoes MarkDifferent.
func (s *Store) UnmarkDifferent(ctx context.Context, t *Timeline) error {
	for _, note := range t.Notes {
		if note.Reason != Differs {
			continue
		}
		if err := s.place.RemoveObject(ctx, note.Name()); err != nil {
			return err
		}
	}
	return nil
}
