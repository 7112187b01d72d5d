package archive

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// breakError is a fault that the names of a timeline's objects prove.
type breakError struct {
	error
	// subject stands for the break in a mark, so its form must not change.
	subject string
}

func (e *breakError) Unwrap() error { return e.error }

// subjectOf returns what a mark of a fault is about: the name of an object, or a break. It returns "" if the fault can have no mark.
func subjectOf(fault error) string {
	if b, ok := errors.AsType[*breakError](fault); ok {
		return b.subject
	}
	if bad, ok := errors.AsType[*BadObjectError](fault); ok {
		// A mark gets no mark of its own, because only its name counts.
		if o, ok := parseName(bad.Name); ok && !slices.Contains([]Reason{Damaged, DamageAccepted, Differs}, o.Reason) {
			return bad.Name
		}
	}
	return ""
}

func tagOf(subject string) uint32 { return uint32(xxhash.Sum64String(subject)) }

// putFaultNote stores a note about a fault. The note's name follows from the subject, so a second note replaces the first.
func (s *StoreBackup) putFaultNote(ctx context.Context, t *Timeline, reason Reason, subject string) error {
	note := &Object{Store: s.ID, Timeline: cmp.Or(t.Trunk, t).ID, Kind: KindNote, Reason: reason, Tag: tagOf(subject)}
	return s.place.PutObject(ctx, note.Name(), Encode(note, nil))
}

func (t *Timeline) hasFaultNote(reason Reason, subject string) bool {
	return slices.ContainsFunc(t.Notes, func(n *Object) bool { return n.Reason == reason && n.Tag == tagOf(subject) })
}

// Marked reports whether a verification has found an object of the timeline damaged, or an operator has accepted its damage.
func (t *Timeline) Marked(o *Object) bool {
	return t.hasFaultNote(Damaged, o.Name()) || t.hasFaultNote(DamageAccepted, o.Name())
}

// MarkedFaults describes what a verification has found in the timeline, unless that is gone or accepted.
func (t *Timeline) MarkedFaults() (faults []string) {
	open := func(subject string) bool {
		return t.hasFaultNote(Damaged, subject) && !t.hasFaultNote(DamageAccepted, subject)
	}
	for _, fault := range t.breaks() {
		if open(subjectOf(fault)) {
			faults = append(faults, "the timeline "+t.ID.String()+" is not whole: "+fault.Error())
		}
	}
	for _, o := range t.all() {
		if open(o.Name()) {
			faults = append(faults, o.Name()+" is damaged")
		}
	}
	return faults
}

// AcceptDamage stores a note for each break that a timeline has now, and for each of its damaged objects. The notes say that an operator
// has accepted these faults.
func (s *StoreBackup) AcceptDamage(ctx context.Context, t *Timeline, damaged func(*Object) bool) error {
	var subjects []string
	for _, fault := range t.breaks() {
		subjects = append(subjects, subjectOf(fault))
	}
	for _, o := range t.all() {
		if damaged(o) || t.Marked(o) {
			subjects = append(subjects, o.Name())
		}
	}
	for _, subject := range subjects {
		if subject == "" || t.hasFaultNote(DamageAccepted, subject) {
			continue
		}
		if err := s.putFaultNote(ctx, t, DamageAccepted, subject); err != nil {
			return err
		}
	}
	return nil
}

// moveAccepted moves the accepted faults to Findings.Accepted. A fault stays if it is in the way of the store's newest moment, because a
// verification must not pass a backup that a plain restore cannot read.
func (s *StoreBackup) moveAccepted(f *Findings) {
	t := f.Timeline
	var needed []*Object
	if t.ID == s.Timelines[0].ID {
		if t.Head() == nil || t.Broken() {
			return
		}
		needed = t.Head().Needed()
	}
	f.Faults = slices.DeleteFunc(f.Faults, func(fault error) bool {
		subject := subjectOf(fault)
		isNeeded := slices.ContainsFunc(needed, func(o *Object) bool { return o.Name() == subject })
		accepted := subject != "" && t.hasFaultNote(DamageAccepted, subject) && !isNeeded
		if accepted {
			f.Accepted = append(f.Accepted, fault)
		}
		return accepted
	})
}

// MarkDamage marks the damaged objects and the breaks that Verify has found.
func (s *StoreBackup) MarkDamage(ctx context.Context, all []*Findings) error {
	for _, f := range all {
		for _, fault := range f.Faults {
			if subject := subjectOf(fault); subject != "" {
				if err := s.putFaultNote(ctx, f.Timeline, Damaged, subject); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// UnmarkIntact removes the marks whose faults are gone. Verify must have replayed the whole store.
func (s *StoreBackup) UnmarkIntact(ctx context.Context, all []*Findings) error {
	wanted := map[uint32]bool{}
	for _, f := range all {
		for _, fault := range slices.Concat(f.Faults, f.Accepted) {
			wanted[tagOf(subjectOf(fault))] = true
		}
	}
	for _, f := range all {
		for _, note := range f.Timeline.Notes {
			isMark := note.Reason == Damaged || note.Reason == DamageAccepted
			if !isMark || wanted[note.Tag] {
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
func (t *Timeline) FoundDifferent() bool { return len(t.NotesWith(Differs)) > 0 }

// MarkDifferent records that the keys of a timeline differ from those of its server.
func (s *StoreBackup) MarkDifferent(ctx context.Context, t *Timeline) error {
	if t.FoundDifferent() {
		return nil
	}
	return t.PutNote(ctx, s.place, s.NewNote(t, Differs))
}

// UnmarkDifferent undoes MarkDifferent.
func (s *StoreBackup) UnmarkDifferent(ctx context.Context, t *Timeline) error {
	for _, note := range t.NotesWith(Differs) {
		if err := s.place.RemoveObject(ctx, note.Name()); err != nil {
			return err
		}
	}
	return nil
}
