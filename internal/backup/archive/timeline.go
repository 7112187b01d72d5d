package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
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

// Used returns the objects of the timeline's spans.
func (t *Timeline) Used() (objects []*Object) {
	for _, s := range t.Spans {
		for _, b := range s.Bases {
			objects = append(objects, b.Parts...)
		}
		objects = append(objects, s.Logs...)
	}
	return objects
}

// SpansWithout returns the spans that a reader is left with if some objects are damaged.
func (t *Timeline) SpansWithout(damaged func(*Object) bool) []Span {
	used := t.Used()
	if !slices.ContainsFunc(used, damaged) {
		return t.Spans
	}
	return newTimeline(t.ID, slices.DeleteFunc(used, damaged)).Spans
}

// Needed returns the objects that a restore of the span's last moment reads. The parts of the base come first.
func (s *Span) Needed() []*Object {
	base := s.Bases[len(s.Bases)-1]
	return slices.Concat(base.Parts, s.Logs[s.After(base.To.Position):])
}

// Check returns a *BadObjectError if an object is damaged. It needs no key. Of an object above wholeBytes it checks only the table
// and the length.
func Check(ctx context.Context, place destination.Target, o *Object, wholeBytes int64) (err error) {
	const usualTable = 8 << 10
	if o.Size <= wholeBytes {
		_, err = ReadPieces(ctx, place, o)
	} else {
		_, err = readTable(ctx, place, o, usualTable)
	}
	return err
}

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
