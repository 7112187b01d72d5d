package archive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

// Moment names a past state of a store. The zero Moment is the newest one.
type Moment struct {
	// Revision stands for the last moment at which the store had this revision.
	Revision int64
	// Time stands for the state after the last batch that was written by then. It counts only if Revision is 0.
	Time time.Time
	// Timeline is the ID or the number of a timeline. If it is empty, the newest timeline that has the moment is taken.
	Timeline string
}

func (m Moment) String() string {
	if m.Revision != 0 {
		return fmt.Sprintf("revision %d", m.Revision)
	}
	return m.Time.Local().Format("2006-01-02 15:04:05 MST")
}

// target is a moment within a span. The View ends at the position, or earlier if the next entry would pass the revision.
type target struct {
	timeline           *Timeline
	span               *Span
	position, revision int64
	notes              []string
}

func (s *StoreBackup) find(ctx context.Context, r *reader, m Moment) (*target, error) {
	timelines, err := s.Named(m.Timeline)
	if err != nil {
		return nil, err
	}
	var found *target
	switch {
	case m.Revision != 0:
		found = findRevision(timelines, m)
	case !m.Time.IsZero():
		found, err = findTime(ctx, r, timelines, m)
	default:
		if found, err = newest(timelines, m.Timeline != ""); err == nil && m.Timeline == "" {
			for _, t := range s.Buried(found.timeline) {
				found.notes = append(found.notes, fmt.Sprintf("Timeline %s has writes that this moment lacks. It reaches %s.", t.ID, t.Reached))
			}
		}
	}
	if found == nil && err == nil {
		err = &NotWholeError{Why: "the backup does not have " + m.String(), Nearest: nearest(timelines, m)}
	}
	return found, err
}

// findRevision returns a revision in the newest timeline that has it, or nil.
func findRevision(timelines []*Timeline, m Moment) (found *target) {
	for _, t := range timelines {
		for i := range slices.Backward(t.Spans) {
			switch span := &t.Spans[i]; {
			case m.Revision < span.First.Revision || span.Last.Revision < m.Revision:
			case found == nil:
				found = &target{timeline: t, span: span, position: span.End.Position, revision: m.Revision}
			case found.timeline != t:
				found.alsoIn(t)
			}
		}
	}
	return found
}

func (t *target) alsoIn(other *Timeline) {
	t.notes = append(t.notes, fmt.Sprintf("Timeline %s has this moment too. This is timeline %s.", other.ID, t.timeline.ID))
}

// newest returns the newest moment. chosen is set if the caller has named the timeline.
//
// If two clones ran until the end, or objects are missing before the last one, newest fails. Taking an older moment instead would lose
// writes in silence.
func newest(timelines []*Timeline, chosen bool) (*target, error) {
	if top := timelines[0]; top.Contested && !chosen && len(timelines) > 1 {
		other := timelines[1]
		return nil, fmt.Errorf("%w: timeline %s reaches %s, and timeline %s reaches %s", ErrContested, top.ID, top.Reached, other.ID, other.Reached)
	}
	var notes []string
	for i, t := range timelines {
		if t.Broken() {
			err := &NotWholeError{Why: fmt.Sprintf("timeline %s reaches %s, but objects before that are missing", t.ID, t.Reached)}
			if j := slices.IndexFunc(timelines[i:], func(t *Timeline) bool { return t.Head() != nil }); j >= 0 {
				err.Nearest = []Point{timelines[i+j].Head().Last}
			}
			return nil, err
		}
		if head := t.Head(); head != nil {
			return &target{t, head, head.End.Position, head.Last.Revision, notes}, nil
		}
		notes = append(notes, fmt.Sprintf("The store reached %s in timeline %s, but its server did not finish a base. Those writes are not in the backup.", t.Reached, t.ID))
	}
	return nil, &NotWholeError{Why: "the server did not finish its first base"}
}

// nearest returns the last whole moment before m, and the first one after it.
func nearest(timelines []*Timeline, m Moment) (points []Point) {
	compare := func(a, b Point) int { return a.Time.Compare(b.Time) }
	if m.Revision != 0 {
		compare = func(a, b Point) int { return cmp.Compare(a.Revision, b.Revision) }
	}
	var before, after []Point
	for _, t := range timelines {
		for _, s := range t.Spans {
			if compare(s.Last, Point{m.Revision, m.Time}) < 0 {
				before = append(before, s.Last)
			} else {
				after = append(after, s.First)
			}
		}
	}
	if len(before) > 0 {
		points = append(points, slices.MaxFunc(before, compare))
	}
	if len(after) > 0 {
		points = append(points, slices.MinFunc(after, compare))
	}
	return points
}
