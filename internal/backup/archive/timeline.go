package archive

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Timeline is one history of a store.
type Timeline struct {
	ID TimelineID
	// Reason and Began are those of the first claim. Reason is empty if that claim is missing.
	Reason Reason
	Began  Point
	// Reached is the furthest moment that an object names. It need not be whole.
	Reached Point
	// Rank is the number of the highest claim. Contested is set if that claim has the reason Rival.
	Rank      int64
	Contested bool
	// Spans has the oldest first. There are several only if objects are missing.
	Spans []Span
	// Objects and Bytes are the totals of the listed objects. Omitted and OmittedBytes are those that the listing left out.
	Objects, Omitted    int
	Bytes, OmittedBytes int64

	// Claims is sorted by number. Bases and Logs are sorted by position, and include those that no span uses.
	Claims []*Object
	Bases  []*Base
	Logs   []*Object
	// Notes is sorted by number.
	Notes []*Object
	// Lineage is that of the store at the End. It is nil if that is unknown.
	Lineage *lineage.Lineage
	// Trunk is set for a branch. It is the timeline whose folder has the branch's objects.
	Trunk *Timeline

	// sources are known to be part of a merged object. Their successors may be omitted.
	sources []*Object
}

// Base is the live state of a store at one end of its log.
type Base struct {
	// Range has To, ToRev and Latest.
	Range
	Parts []*Object
}

// Complete reports whether all parts are there.
func (b *Base) Complete() bool {
	for i, p := range b.Parts {
		if p.Number != int64(i) || p.Final != (i == len(b.Parts)-1) {
			return false
		}
	}
	return true
}

// Size returns the number of stored bytes.
func (b *Base) Size() (n int64) {
	for _, p := range b.Parts {
		n += p.Size
	}
	return n
}

// Span is a stretch of a timeline in which every moment is whole: a complete base, and the unbroken chain of log objects after it.
type Span struct {
	First, Last Point
	// End is the end of the log at Last.
	End drivers.End
	// Bases are complete, and have the oldest first. The first one begins the span. Logs is the chain from there on.
	Bases []*Base
	Logs  []*Object
}

// Borders reports whether the base lies at the start of the span, or between two of its objects. Otherwise it lies within a merged
// object, whose table alone can prove that the base belongs to the chain.
func (s *Span) Borders(b *Base) bool {
	i := s.After(b.To.Position)
	return b.To == s.End || i < len(s.Logs) && s.Logs[i].From == b.To
}

// After returns the index of the first object that ends after a position.
func (s *Span) After(position int64) int {
	i, _ := slices.BinarySearchFunc(s.Logs, position+1, func(o *Object, p int64) int { return cmp.Compare(o.To.Position, p) })
	return i
}

// Head returns the span that reaches furthest, or nil.
func (t *Timeline) Head() *Span {
	if len(t.Spans) == 0 {
		return nil
	}
	return &t.Spans[len(t.Spans)-1]
}

// Broken reports whether objects prove that the timeline went on after its last whole moment. Objects are then missing, and the
// last whole moment must not pass for the newest.
func (t *Timeline) Broken() bool {
	head := t.Head()
	if head == nil {
		// A writer stores the parts of a base in order, and no log object before the first base is complete.
		return len(t.Logs) > 0 || slices.ContainsFunc(t.Bases, func(b *Base) bool { return b.Parts[len(b.Parts)-1].Final })
	}
	hasLaterLog := slices.ContainsFunc(t.Logs, func(o *Object) bool { return o.To.Position > head.End.Position })
	hasLaterBase := t.Bases[len(t.Bases)-1].To.Position > head.End.Position
	return hasLaterLog || hasLaterBase
}

// newTimeline sorts the objects of one folder by their kind, and links them into spans.
func newTimeline(id TimelineID, objects []*Object) *Timeline {
	t := &Timeline{ID: id, Rank: id.Number, Objects: len(objects)}
	slices.SortFunc(objects, func(a, b *Object) int {
		return cmp.Or(cmp.Compare(a.From.Position, b.From.Position), cmp.Compare(a.To.Position, b.To.Position),
			cmp.Compare(a.Latest, b.Latest), cmp.Compare(a.Tag, b.Tag), cmp.Compare(a.Number, b.Number))
	})
	for _, o := range objects {
		t.Bytes += o.Size
		if p := o.Last(); cmp.Or(cmp.Compare(p.Revision, t.Reached.Revision), p.Time.Compare(t.Reached.Time)) > 0 {
			t.Reached = p
		}
		switch last := len(t.Bases) - 1; {
		case o.Kind == KindClaim:
			t.Claims = append(t.Claims, o)
		case o.Kind == KindNote:
			t.Notes = append(t.Notes, o)
		case o.Kind == KindLog:
			t.Logs = append(t.Logs, o)
		case last >= 0 && t.Bases[last].Range == o.Range && t.Bases[last].Parts[0].Tag == o.Tag:
			t.Bases[last].Parts = append(t.Bases[last].Parts, o)
		default:
			t.Bases = append(t.Bases, &Base{Range: o.Range, Parts: []*Object{o}})
		}
	}
	byNumber := func(a, b *Object) int { return cmp.Compare(a.Number, b.Number) }
	slices.SortStableFunc(t.Claims, byNumber)
	slices.SortStableFunc(t.Notes, byNumber)
	for _, c := range t.Claims {
		if c.Number == id.Number {
			t.Reason, t.Began = c.Reason, c.Last()
		}
		t.Rank, t.Contested = max(t.Rank, c.Number), c.Reason == Rival
	}
	t.link()
	return t
}

// link finds the spans. Two servers may have uploaded overlapping stretches, and a merged object exists beside its sources for a
// while. So from each end of the log, the chain takes the object that leads furthest, and among those the longest.
func (t *Timeline) link() {
	next, reach := map[drivers.End]*Object{}, map[drivers.End]int64{}
	leads := func(o *Object) int64 { return max(o.To.Position, reach[o.To]) }
	for _, o := range slices.Backward(t.Logs) {
		if leads(o) > reach[o.From] {
			next[o.From], reach[o.From] = o, leads(o)
		}
	}
	for _, b := range t.Bases {
		if !b.Complete() {
			continue
		}
		head := t.Head()
		if head != nil && head.holds(b) {
			head.Bases = append(head.Bases, b)
			continue
		}
		first := next[b.To]
		for i := 0; first == nil && i < len(t.Logs); i++ {
			if t.Logs[i].mayHold(b) {
				first = t.Logs[i]
			}
		}
		s := Span{First: b.Last(), Last: b.Last(), End: b.To, Bases: []*Base{b}}
		for o := first; o != nil; o = next[o.To] {
			s.Logs, s.End, s.Last = append(s.Logs, o), o.To, o.Last()
		}
		if head == nil || s.End.Position > head.End.Position {
			t.Spans = append(t.Spans, s)
		}
	}
}

// holds reports whether a base lies on the span's chain, as far as the names can tell.
func (s *Span) holds(b *Base) bool {
	i := s.After(b.To.Position)
	return s.Borders(b) || i < len(s.Logs) && s.Logs[i].mayHold(b)
}

// mayHold reports whether o was merged across the position of a base.
func (o *Object) mayHold(b *Base) bool {
	return o.Number > 0 && o.From.Position < b.To.Position && b.To.Position < o.To.Position
}
