package archive

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"
)

// This file finds the moment that a time stands for (rule A8). Clocks differ between servers, and they jump. So the times of a log's
// batches may pass a wanted time more than once.
const (
	// skew is how far the times may fall back without counting as a jump. The first crossing then stands.
	skew = time.Second
	// leap is the distance between two batches from which their crossing is taken for a wrong clock, if a closer crossing exists.
	leap = 24 * time.Hour
	// present is how far a time may lie ahead of the reader's clock without counting as the future.
	present = time.Minute
)

// crossing is a batch that was written by the wanted time, and whose successor was not.
type crossing struct {
	Point
	position int64
	next     int64 // the time of the successor
	// last is set for the end of the backup. Nothing is uploaded while nothing changes, so it stands for all later times up to now.
	last bool
	// doubtful is set if the time of the successor is wrong. It may then have been written by the wanted time too.
	doubtful bool
}

func (c crossing) far() bool { return c.next-c.Time.UnixMilli() > leap.Milliseconds() }

// findTime returns the moment of a time in the newest timeline that has it, or nil.
func findTime(ctx context.Context, r *reader, timelines []*Timeline, m Moment) (*target, error) {
	var head *Span
	if end, err := newest(timelines, m.Timeline != ""); err == nil && m.Time.Sub(r.machine.Now()) < present {
		head = end.span
	}
	var found *target
	var first crossing
	for _, t := range timelines {
		for i := range slices.Backward(t.Spans) {
			span := &t.Spans[i]
			if earliest, latest := span.times(); m.Time.UnixMilli() < earliest || m.Time.UnixMilli() > latest && span != head {
				continue
			}
			if found != nil && !first.last && !first.far() {
				if found.timeline != t {
					found.alsoIn(t)
				}
				continue
			}
			all, err := span.crossings(ctx, r, m, span == head)
			switch {
			case err != nil:
				return nil, err
			case len(all) == 0, found != nil && !first.far() && all[0].far():
			case found != nil:
				why := fmt.Sprintf("timelines %s and %s both fit %s: give a timeline, or a revision", found.timeline.ID, t.ID, m)
				return nil, &NotWholeError{Why: why, Nearest: []Point{first.Point, all[0].Point}}
			default:
				if first, err = certain(all, m); err != nil {
					return nil, err
				}
				found = &target{timeline: t, span: span, position: first.position, revision: first.Revision}
			}
		}
	}
	if first.last {
		found.notes = append(found.notes,
			fmt.Sprintf("The backup ends before %s, at %s. Either nothing changed after that, or the changes were not uploaded.", m, first.Point))
	}
	return found, nil
}

// certain returns the only crossing, or an error that asks for a revision.
func certain(all []crossing, m Moment) (crossing, error) {
	switch {
	case len(all) > 1:
		why := fmt.Sprintf("the server's clock was set back, and showed %s more than once: give a revision", m)
		return crossing{}, &NotWholeError{Why: why, Nearest: []Point{all[0].Point, all[len(all)-1].Point}}
	case all[0].doubtful:
		why := fmt.Sprintf("the server's clock may have been ahead at %s, so later writes may belong to that time: give a revision", m)
		return crossing{}, &NotWholeError{Why: why, Nearest: []Point{all[0].Point}}
	}
	return all[0], nil
}

// times returns the bounds of the span's times.
func (s *Span) times() (earliest, latest int64) {
	earliest, latest = s.Bases[0].Latest, s.Bases[0].Latest
	for _, o := range s.Logs {
		earliest, latest = min(earliest, o.Earliest), max(latest, o.Latest)
	}
	return earliest, latest
}

// crosser finds the crossings in a sequence of batches.
type crosser struct {
	at   int64
	last crossing
	// high is the latest time since the last crossing. fallen is how far the times have fallen back from there.
	high, fallen int64
	found        []crossing
}

// step notes the time of the next batch. The caller then updates the revision and position in c.last.
func (c *crosser) step(written int64) {
	if c.last.Time.UnixMilli() <= c.at && c.at < written {
		if c.last.next = written; len(c.found) == 0 || c.fallen > skew.Milliseconds() {
			c.found = append(c.found, c.last)
		}
		c.high, c.fallen = math.MinInt64, 0
	}
	if n := len(c.found); n > 0 && c.at < written && c.found[n-1].next-written > skew.Milliseconds() {
		c.found[n-1].doubtful = true
	}
	c.high = max(c.high, written)
	c.last.Time, c.fallen = time.UnixMilli(written), max(c.fallen, c.high-written)
}

// crossings returns the likely batches for a time. The last argument says that the span has the end of the backup.
func (s *Span) crossings(ctx context.Context, r *reader, m Moment, head bool) ([]crossing, error) {
	base := s.Bases[0]
	c := crosser{at: m.Time.UnixMilli(), last: crossing{Point: s.First, position: base.To.Position}}
	for _, o := range s.Logs {
		if c.at < o.Earliest || o.Latest <= c.at { // no crossing lies within o
			c.step(o.Earliest)
			c.last = crossing{Point: o.Last(), position: o.To.Position}
			continue
		}
		if err := c.read(ctx, r, o, base.To.Position); err != nil {
			return nil, s.explain(err, nil)
		}
	}
	n := len(s.Logs)
	seen := c.at <= s.Last.Time.UnixMilli() && (n == 0 || s.Logs[n-1].Earliest <= c.at) // the log ended here at the wanted time, or later
	if c.last.last = !seen; (seen || head) && c.last.Time.UnixMilli() <= c.at {
		c.step(c.at + 1)
	}
	future := r.machine.Now().Add(present).UnixMilli()
	for i := range c.found {
		c.found[i].doubtful = c.found[i].doubtful || c.at < future && future < c.found[i].next
	}
	if near := slices.DeleteFunc(slices.Clone(c.found), crossing.far); len(near) > 0 {
		return near, nil
	}
	return c.found, nil
}

// read steps through the batches of an object that end after a position.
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
			c.step(e.Written)
			c.last.Revision, c.last.position, first = max(c.last.Revision, rev), p.From.Position+int64(i)+1, i+1
		}
	}
	return nil
}
