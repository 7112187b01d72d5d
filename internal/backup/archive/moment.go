package archive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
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

// A crossing is the batch at which the times in the log pass a wanted time. If the server's clock has jumped, a time has several crossings,
// or only a distant one. A reader then asks for a revision, because a guess could restore the wrong moment. Package walltime has the rules.

func pointOf(b walltime.Batch) Point { return Point{b.Revision, time.UnixMilli(b.Time)} }

// findTime returns the moment of a time in the newest timeline that has it, or nil. It fails if an older one disagrees.
func findTime(ctx context.Context, r *reader, timelines []*Timeline, m Moment) (*target, error) {
	// The end of the backup stands for all later times, but not for the future.
	var head *Span
	inFuture := m.Time.Sub(r.machine.Now()).Milliseconds() >= walltime.Slack
	if end, err := newest(timelines, m.Timeline != ""); err == nil && !inFuture {
		head = end.span
	}
	var found *target
	var first walltime.Crossing
	for _, t := range timelines {
		for i := range slices.Backward(t.Spans) {
			span := &t.Spans[i]
			earliest, latest := span.times()
			beginsLater := m.Time.UnixMilli() < earliest
			endsEarlier := m.Time.UnixMilli() > latest && span != head
			if beginsLater || endsEarlier {
				continue
			}
			all, err := span.crossings(ctx, r, m, span == head)
			foundExactly := found != nil && !first.Last && !first.Far()
			if foundExactly && !contradicts(all, first) { // this older span is not needed, so it may be unreadable
				if found.timeline != t {
					found.alsoIn(t)
				}
				continue
			}
			switch {
			case err != nil:
				return nil, err
			case len(all) == 0:
			case found != nil && !first.Far() && all[0].Far() && !contradicts(all, first):
				// This older span only passes the time in a leap of a wrong clock.
			case found != nil:
				why := fmt.Sprintf("timelines %s and %s both fit %s: give a timeline, or a revision", found.timeline.ID, t.ID, m)
				return nil, &NotWholeError{Why: why, Nearest: []Point{pointOf(first.Batch), pointOf(all[0].Batch)}, WrongClock: true}
			default:
				if first, err = certain(all, m); err != nil {
					return nil, err
				}
				found = &target{timeline: t, span: span, position: first.Position, revision: first.Revision}
			}
		}
	}
	if first.Last {
		found.notes = append(found.notes,
			fmt.Sprintf("The backup ends before %s, at %s. Either nothing changed after that, or the changes were not uploaded.", m, found.span.Last))
	}
	return found, nil
}

// contradicts reports whether the crossings of an older span put the time at another revision. A leap of a wrong clock does not count.
func contradicts(older []walltime.Crossing, c walltime.Crossing) bool {
	return len(older) > 0 && older[0].Revision != c.Revision && (!older[0].Far() || walltime.Judge(older) == nil)
}

// certain returns the only crossing, or an error that asks for a revision.
func certain(all []walltime.Crossing, m Moment) (walltime.Crossing, error) {
	doubt := walltime.Judge(all)
	if doubt == nil {
		return all[0], nil
	}
	err := &NotWholeError{Why: fmt.Sprintf("%s is in doubt: %s: give a revision", m, doubt), WrongClock: true}
	for _, b := range []walltime.Batch{doubt.From, doubt.To} {
		if b != (walltime.Batch{}) {
			err.Nearest = append(err.Nearest, pointOf(b))
		}
	}
	return walltime.Crossing{}, err
}

// times returns the bounds of the span's times.
func (s *Span) times() (earliest, latest int64) {
	earliest, latest = s.Bases[0].Latest, s.Bases[0].Latest
	for _, o := range s.Logs {
		earliest, latest = min(earliest, o.Earliest), max(latest, o.Latest)
	}
	return earliest, latest
}

// crossings returns the likely batches for a time. The last argument says that the span has the end of the backup. Nothing is uploaded
// while nothing changes, so that end stands for all later times up to now.
func (s *Span) crossings(ctx context.Context, r *reader, m Moment, head bool) ([]walltime.Crossing, error) {
	at, begin, n := m.Time.UnixMilli(), s.Bases[0].To.Position, len(s.Logs)
	c := crosser{Search: walltime.NewSearch(at, r.machine.Now().UnixMilli())}
	c.add(begin, s.First.Revision, s.First.Time.UnixMilli())
	for i, o := range s.Logs {
		switch {
		case at < o.Earliest:
			c.add(o.To.Position, o.ToRev, o.Earliest)
		case o.Latest <= at && i+1 < n && s.Logs[i+1].Latest <= at:
			c.add(o.To.Position, o.ToRev, o.Latest)
		default: // a crossing may lie within o or at its end, and the name does not tell whether the clock fell back before it
			if err := c.read(ctx, r, o, begin); err != nil {
				endsAtBase := slices.ContainsFunc(s.Bases, func(b *Base) bool { return b.To == o.To })
				if at < o.Latest || !endsAtBase {
					return nil, s.explain(err, nil)
				}
				c.add(o.To.Position, o.ToRev, o.Latest) // that base has replaced a bad object, or one with a former key
			}
		}
	}
	seen := at <= s.Last.Time.UnixMilli() && (n == 0 || s.Logs[n-1].Earliest <= at) // the log ended here at the wanted time, or later
	if seen || head {
		c.End()
	}
	all := c.Crossings()
	if len(all) == 1 && all[0].Batch == (walltime.Batch{}) {
		return nil, nil // the span begins after that time
	}
	for i := range all {
		all[i].Last = all[i].Last && !seen
	}
	return all, nil
}

// crosser feeds a search with the batches of a span.
type crosser struct {
	*walltime.Search
	revision int64
}

// add takes the next batch. Its revision is 0 if it has changed no key.
func (c *crosser) add(position, revision, written int64) {
	c.revision = max(c.revision, revision)
	c.Add(walltime.Batch{Position: position, Revision: c.revision, Time: written})
}

// read adds the batches of an object that end after a position.
func (c *crosser) read(ctx context.Context, r *reader, o *Object, after int64) error {
	pieces, err := r.pieces(ctx, o)
	if err != nil {
		return err
	}
	for _, p := range pieces {
		if p.To.Position <= after {
			continue
		}
		metas, err := r.contents(ctx, p)
		if err != nil {
			return err
		}
		first := 0
		for i, e := range metas.entries {
			if e.Written == 0 {
				continue
			}
			rev, err := lastRevision(metas.entries[first : i+1])
			if err != nil {
				return bad(o, "%w", err)
			}
			c.add(p.From.Position+int64(i)+1, rev, e.Written)
			first = i + 1
		}
	}
	return nil
}
