package history

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	historyservice "github.com/keelson-io/keelson/server/history"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Coverage says which history a source had for a query.
type Coverage struct {
	// Span has the changes that were listed.
	Span source.Span
	// Timed is set if the changes have times and users.
	Timed bool
	// Cut is set if the query wanted changes from before the span. If FromBase is set too, it got the last change of each key that
	// existed at the span's start.
	Cut, FromBase bool
	// Others has the other spans that may hold wanted changes.
	Others []source.Span
}

// reader answers a query from a source.
//
// A backup may cover weeks. So it is read in stretches, each from one base to the next. Only one stretch is open at a time, and none is
// opened that the question does not need. The history stays within one span, where each change follows from the one before.
type reader struct {
	*Query
	from     *source.Source
	selected *Selection
	log      *scanner // the open stretch
	span     source.Span
	// The wanted changes have revisions in (after, upTo].
	after, upTo int64
	// cut is set if the query wanted changes from before the first base.
	cut bool
}

// FromSource answers a query from a backup or a snapshot.
func FromSource(ctx context.Context, from *source.Source, q Query) (Coverage, error) {
	h := &reader{Query: &q, from: from, selected: q.Keys.Selection()}
	defer h.closeStretch()
	if err := h.findBounds(ctx); err != nil {
		return Coverage{}, err
	}
	if err := h.list(ctx); err != nil {
		return Coverage{}, err
	}
	first := h.span.Bases[0]
	c := Coverage{Span: h.span, Timed: h.log.Timed, Cut: h.cut && first > 1, FromBase: h.after < first}
	for _, s := range from.Spans {
		own := s.Timeline == h.span.Timeline && s.First.Revision <= h.span.Last.Revision && s.Last.Revision >= h.span.Last.Revision
		if !own && (h.cut || s.Last.Time.After(h.span.First.Time)) {
			c.Others = append(c.Others, s)
		}
	}
	return c, nil
}

// findBounds opens the last stretch, and converts Since and Until to revisions.
func (h *reader) findBounds(ctx context.Context) (err error) {
	end := h.Until
	if spans := h.from.Spans; len(spans) == 1 && spans[0].Timeline == "" {
		end.Revision = 0 // one log has all changes, also some from before the first moment that can be opened
	}
	if err := h.openStretch(ctx, end, 0); err != nil {
		return err
	}
	if h.span, err = h.from.SpanOf(h.log.State); err != nil {
		return err
	}
	h.after, h.upTo = h.Since.Revision, h.log.At.Revision
	if end != h.Until {
		h.upTo = h.Until.Revision
	}
	if asked, last := max(h.after, h.upTo), h.from.Reached(); asked > last {
		return fmt.Errorf("the %s does not have revision %d: it ends at revision %d", h.from.Noun, asked, last)
	}
	switch since, first := h.Since.Time, h.span.Bases[0]; {
	case since.IsZero():
		h.cut = h.after < first
	case !h.log.Timed:
		return source.MismatchError("a " + h.from.Noun + " has no times: give a revision")
	case since.Before(h.span.First.Time): // nothing says which changes in the base came after that time
		h.after = first
		h.cut = true
	case !since.Before(h.log.At.Time):
		// The end may have an early date only because its clock was behind.
		h.after = h.upTo
		state, err := h.from.OpenSince(ctx, source.Moment{Time: since, Timeline: h.span.Timeline}, 0)
		if source.Lacks(err) {
			return nil
		} else if err != nil {
			return err
		}
		h.after = min(max(state.At.Revision, first), h.upTo)
		return state.Close()
	default:
		if err := h.openStretch(ctx, h.Since, 0); err != nil {
			return err
		}
		h.after = max(h.log.At.Revision, first)
	}
	return nil
}

// openStretch replaces h.log, and stays in its timeline. The new log begins by the revision since, or at the last base if that is 0.
func (h *reader) openStretch(ctx context.Context, at source.Moment, since int64) error {
	at.Timeline = h.span.Timeline
	state, err := h.from.OpenSince(ctx, at, since)
	if err != nil {
		return err
	}
	state.NoSpill()
	for _, note := range state.Notes {
		h.Note(note)
	}
	h.closeStretch()
	h.log = &scanner{State: state}
	h.log.log, err = state.Log(ctx)
	return err
}

func (h *reader) closeStretch() {
	if h.log != nil {
		_ = h.log.Close() // the log is only read
	}
}

// list passes the changes on.
func (h *reader) list(ctx context.Context) error {
	if h.folds() {
		return h.listFolded(ctx)
	}
	limit := h.Limit
	from := mvcc.Version{Main: h.after + 1}
	if h.wantsLast() {
		// Find the first of the last N changes.
		err := h.walk(ctx, true, from, limit, func(changes []Change) error {
			from = changes[len(changes)-1].Version
			return nil
		})
		if errors.Is(err, errEnough) {
			h.cut = false
		} else if err != nil || from.Position == 0 {
			return err
		}
	}
	err := h.walk(ctx, h.NewestFirst, from, limit, func(changes []Change) error { return h.emitAll(ctx, changes) })
	if errors.Is(err, errEnough) {
		h.cut = h.cut && !h.NewestFirst
		return nil
	}
	return err
}

// listFolded is list with a folder.
func (h *reader) listFolded(ctx context.Context) error {
	f, newest := h.newFolder()
	err := h.walk(ctx, newest, mvcc.Version{Main: h.after + 1}, 0, func(changes []Change) error {
		for i := range changes {
			if err := f.add(historyservice.Message(&changes[i].Change)); err != nil {
				return err
			}
		}
		return nil
	})
	if errors.Is(err, errEnough) {
		err = nil
	}
	enough, itemErr := f.finish()
	h.cut = h.cut && !(enough && newest)
	return cmp.Or(err, itemErr)
}

// walk passes the selected changes, from a revision and sub revision up to h.upTo, to fn in parts that are not empty.
// It returns errEnough after limit changes, unless that is 0.
func (h *reader) walk(ctx context.Context, newest bool, from mvcc.Version, limit int64, fn func([]Change) error) error {
	stretches := h.stretches(from.Main - 1)
	if newest {
		slices.Reverse(stretches)
	}
	found := int64(0)
	for i, s := range stretches {
		status := fmt.Sprintf("reading the %s: part %d of %d", h.from.Noun, i+1, len(stretches))
		h.Status(status)
		if err := h.enter(ctx, s); err != nil {
			return err
		}
		if h.folds() {
			h.log.fold = foldAt
		}
		wanted := func(v *mvcc.Version) bool {
			return v.Main > s.after && v.Main <= s.upTo && (v.Main > from.Main || v.Main == from.Main && v.Sub >= from.Sub)
		}
		diff := h.diff() && !newest // a diff needs the earlier versions too
		latest := map[string]mvcc.Version{}
		want := func(ev *mvcc.Event) bool { return (diff || wanted(&ev.Version)) && h.selected.Has(ev.Key) }
		err := h.log.changes(ctx, newest, want, func(changes []Change) error {
			h.Status(status)
			if diff {
				link(changes, latest)
				changes = slices.DeleteFunc(changes, func(c Change) bool { return !wanted(&c.Version) })
			}
			if limit > 0 {
				changes = changes[:min(int64(len(changes)), limit-found)]
			}
			if len(changes) == 0 {
				return nil
			}
			for i := range changes {
				if err := h.log.explain(ctx, &changes[i].Change); err != nil {
					return err
				}
			}
			found += int64(len(changes))
			if err := fn(changes); err != nil || found != limit {
				return err
			}
			return errEnough
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// link sets the previous version of each change. The map has the live versions before these changes, and is updated.
func link(changes []Change, latest map[string]mvcc.Version) {
	for i := range changes {
		c := &changes[i]
		c.before = latest[c.Key]
		if c.Tombstone() {
			delete(latest, c.Key)
		} else {
			latest[c.Key] = c.Version
		}
	}
}

// stretch stands for the revisions in (after, upTo]. They need a log that begins at the base, or earlier.
type stretch struct{ base, after, upTo int64 }

// stretches divides the revisions in (after, h.upTo], oldest first. The first base's own entries belong to the first stretch.
func (h *reader) stretches(after int64) (all []stretch) {
	for i, base := range h.span.Bases {
		s := stretch{base, after, h.upTo}
		if i+1 < len(h.span.Bases) {
			s.upTo = min(s.upTo, h.span.Bases[i+1])
		}
		if s.after < s.upTo {
			all = append(all, s)
			after = s.upTo
		}
	}
	return all
}

// enter makes h.log cover a stretch.
func (h *reader) enter(ctx context.Context, s stretch) error {
	if h.log.CompleteAfter <= s.base && h.log.At.Revision >= s.upTo {
		return nil
	}
	err := h.openStretch(ctx, source.Moment{Revision: s.upTo}, s.base+1)
	if err == nil && h.log.CompleteAfter > s.base {
		return source.ErrPruned
	}
	return err
}

// emitAll fetches the values that the query needs, and passes the changes on.
func (h *reader) emitAll(ctx context.Context, changes []Change) error {
	var versions []*mvcc.Version // for each change, its previous version and its own
	for i := range changes {
		own := &changes[i].Version
		if h.keysOnly() {
			own = &changes[i].before // the zero Version
		}
		versions = append(versions, &changes[i].before, own)
	}
	var previous []byte
	return h.log.Values(ctx, versions, func(i int, value []byte) error {
		if i%2 == 0 {
			previous = value
			return nil
		}
		c := &changes[i/2]
		item := Item{Change: historyservice.Message(&c.Change)}
		item.Change.Value = value
		if c.before.Main != 0 {
			item.Previous = &historypb.Change{Key: item.Change.Key, ModRevision: c.before.Main, Version: c.before.Count, Value: previous}
		}
		return h.Item(item)
	})
}

// Change is a change in the log of a state.
type Change struct {
	sqllog.Change              // Written is 0 if the time is unknown
	before        mvcc.Version // for WithPrevious: the key's previous version, if the log has it
}

// scanner finds the changes in the log of a state.
type scanner struct {
	*source.State
	log  drivers.Log
	fold int             // see sqllog.Wanted.Fold
	ends *mvcc.LeaseEnds // read on demand
}

// Changes passes the wanted changes of a state to fn in parts, oldest first and without their values.
func Changes(ctx context.Context, state *source.State, want func(*mvcc.Event) bool, fn func([]Change) error) error {
	log, err := state.Log(ctx)
	if err != nil {
		return err
	}
	return (&scanner{State: state, log: log}).changes(ctx, false, want, fn)
}

// scanWindow is the number of entries whose changes are in memory at a time.
const scanWindow = 1 << 15

// changes passes the wanted changes to fn in parts, without their values. It reads the log backward if newest is set.
func (l *scanner) changes(ctx context.Context, newest bool, want func(*mvcc.Event) bool, fn func([]Change) error) error {
	bounds, err := l.log.ReadIndex(ctx)
	if err != nil {
		return err
	}
	end := bounds.End.Position
	for done := int64(0); done < end; done += scanWindow {
		after, upTo := done, min(done+scanWindow, end)
		if newest {
			after, upTo = end-upTo, end-after
		}
		changes, err := l.window(ctx, after, upTo, want)
		if err != nil {
			return err
		}
		if newest {
			slices.Reverse(changes)
		}
		if err := fn(changes); err != nil {
			return err
		}
	}
	return nil
}

// window returns the wanted changes at the positions in (after, upTo]. Only the last entry of a batch has the time, so window reads on
// to the end of the last batch.
func (l *scanner) window(ctx context.Context, after, upTo int64, want func(*mvcc.Event) bool) (changes []Change, err error) {
	timed := 0 // changes[:timed] have their time, or have none
	var found []sqllog.Change
	err = l.log.Scan(ctx, drivers.ScanOptions{After: after, Times: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			e := &entries[i]
			if e.Position <= upTo {
				r, err := mvcc.Decode(e)
				if err != nil {
					return err
				}
				found = sqllog.AppendChanges(found[:0], &r, l.fold, want)
				for _, c := range found {
					changes = append(changes, Change{Change: c})
				}
			}
			for timed < len(changes) && changes[timed].Main <= l.TimedAfter {
				timed++
			}
			for ; e.Written != 0 && timed < len(changes); timed++ {
				changes[timed].Written = e.Written
			}
			if e.Position >= upTo && timed == len(changes) {
				return errEnough
			}
		}
		return nil
	})
	if errors.Is(err, errEnough) {
		err = nil
	}
	return changes, err
}

// explain sets the cause of a deletion that does not record it. A snapshot has no ends of leases.
func (l *scanner) explain(ctx context.Context, c *sqllog.Change) error {
	if !c.Tombstone() || c.Cause.Reason != mvcc.ReasonUnknown || !l.Timed {
		return nil
	}
	if l.ends == nil {
		l.ends = new(mvcc.LeaseEnds)
		if err := l.log.Scan(ctx, drivers.ScanOptions{Times: true}, l.ends.Add); err != nil {
			return err
		}
	}
	c.Cause = l.ends.Of(c.Main)
	return nil
}
