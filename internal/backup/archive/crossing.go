package archive

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
)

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
