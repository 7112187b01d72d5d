package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"filippo.io/age"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/machine"
)

// OpenOptions says which View to open.
type OpenOptions struct {
	// At is the moment at which the View ends.
	At Moment
	// Since, if set, makes the View begin at a base at or before that moment, as far as the span goes back. The zero Moment stands
	// for the span's start. By default the View begins at the last base before At.
	Since *Moment
	// Identities decrypt the backup.
	Identities []age.Identity
	// Machine has the reader's clock, which says what times lie in the future. Only tests set it.
	Machine machine.Machine
}

const (
	// parallelReads is how many objects Open reads at a time.
	parallelReads = 8
	// listings is how often Open lists the store, because the server may merge or remove objects meanwhile.
	listings = 3
)

// errWithinPiece means that the chain cannot be entered at a base. That happens if two servers upload at once: one takes the base at the
// end of its own object, and the chain has the other's longer object.
var errWithinPiece = errors.New("no piece of the log begins where it ends")

// Open returns the store as it was at a moment. It reads the metas, and no values.
func (s *StoreBackup) Open(ctx context.Context, o OpenOptions) (*View, error) {
	var notes []string
	for listed := 1; ; {
		v, err := s.open(ctx, o)
		b, isBad := errors.AsType[*BadObjectError](err)
		switch {
		case err == nil:
			v.Notes = append(notes, v.Notes...)
			return v, nil
		case missing(err) && listed < listings:
			listed++
			s.bad.missed.Store(b.Name, true)
			c, lerr := list(ctx, s.place, folder+s.ID.String()+"/")
			if lerr != nil || len(c.Stores) == 0 {
				return nil, errors.Join(err, lerr)
			}
			s.Timelines, s.compared = c.Stores[0].Timelines, false
		case isBad && b.Retry && errors.Is(err, errWithinPiece): // the base is intact, so there is nothing to report
		case isBad && b.Retry:
			notes = append(notes, fmt.Sprintf("An older base is used, because the object %s is bad: %v.", b.Name, b.Err))
		default:
			return nil, err
		}
	}
}

func (s *StoreBackup) open(ctx context.Context, o OpenOptions) (*View, error) {
	r := &reader{place: s.place, identities: o.Identities, machine: o.Machine}
	if err := s.findForks(ctx, r); err != nil {
		return nil, err
	}
	t, err := s.find(ctx, r, o.At)
	if err != nil {
		return nil, err
	}
	base := t.base(o.Since, &s.bad)
	v := &View{Store: s.ID, Timeline: t.timeline.ID, At: base.Last(), Base: base.Last(), Notes: t.notes, reader: r, span: t.span, bad: &s.bad}
	if err := v.load(ctx, base, t, o.At.Revision); err != nil {
		return nil, v.explain(err)
	}
	return v, nil
}

// base chooses the base of a View. It takes a bad one only if there is no other.
func (t *target) base(since *Moment, bad *badBases) *Base {
	usable := slices.DeleteFunc(slices.Clone(t.span.Bases), func(b *Base) bool {
		return b.To.Position > t.position || b.ToRev > t.revision || bad.has(b)
	})
	if len(usable) == 0 {
		return t.span.Bases[0]
	}
	for _, b := range slices.Backward(usable) {
		// A base lacks the history of its own revision, so it must lie before the wanted one.
		switch {
		case since == nil, b.ToRev < since.Revision:
			return b
		case since.Revision == 0 && b.Last().Time.Before(since.Time):
			return b
		}
	}
	return usable[0]
}

// load finds the pieces of the View. The last argument is the revision that the caller asked for, or 0.
func (v *View) load(ctx context.Context, base *Base, t *target, asked int64) error {
	objects := slices.Clone(base.Parts)
	for _, o := range t.span.Logs[t.span.After(base.To.Position):] {
		if o.From.Position < t.position && o.FromRev <= t.revision {
			objects = append(objects, o)
		}
	}
	pieces, errs := make([][]*stored, len(objects)), make([]error, len(objects))
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelReads)
	for i, o := range objects {
		g.Go(contain.Task(ctx, func() error {
			pieces[i], errs[i] = v.reader.pieces(gctx, o)
			if IsBad(errs[i]) {
				return nil // only the first bad object counts
			}
			return errs[i]
		}))
	}
	if err := g.Wait(); err != nil {
		return err
	}
	end := base.To
	for i, o := range objects {
		if errs[i] != nil {
			keysComplete := o.Kind == KindLog && o.FromRev == asked // o has no change of the wanted revision
			mayBeMerged := missing(errs[i]) && !v.bad.wasMissed(o)  // another listing will tell
			if keysComplete && !mayBeMerged {
				break
			}
			return errs[i]
		}
		for _, p := range pieces[i] {
			switch {
			case o.Kind == KindBase && p.From.Position != v.last:
				return bad(o, "it does not continue its base")
			case o.Kind == KindBase:
				v.add(p, p.entries())
			case p.To.Position <= base.To.Position || p.From.Position >= t.position || p.FromRev > t.revision:
			case p.From.Position < base.To.Position:
				return bad(base.Parts[0], "%w", errWithinPiece)
			case p.From != end:
				return bad(base.Parts[0], "it has diverged from the log")
			default:
				end = p.To
				if err := v.addLog(ctx, p, t); err != nil {
					return err
				}
			}
		}
	}
	v.initValues()
	return nil
}

func (v *View) add(p *stored, entries int64) {
	v.pieces = append(v.pieces, placed{p, v.last, entries})
	v.last += entries
}

// addLog adds as much of a piece as the target includes.
func (v *View) addLog(ctx context.Context, p *stored, t *target) error {
	if p.To.Position <= t.position && p.ToRev <= t.revision {
		v.add(p, p.entries())
		v.At = p.Last()
		return nil
	}
	c, err := v.reader.contents(ctx, p)
	if err != nil {
		return err
	}
	n := int64(0)
	for ; n < min(p.entries(), t.position-p.From.Position); n++ {
		rev, err := revisionOf(&c.entries[n])
		if err != nil {
			return bad(p.object, "%w", err)
		}
		if rev > t.revision {
			break
		}
		v.At.Revision = max(v.At.Revision, rev)
	}
	if n > 0 {
		v.add(p, n)
		closing := slices.IndexFunc(c.entries[n-1:], func(e drivers.Entry) bool { return e.Written != 0 })
		v.At.Time = time.UnixMilli(c.entries[n-1:][closing].Written)
	}
	return nil
}

// badBases remembers the bases in which a reader has met a bad object. It is safe for concurrent use.
type badBases struct {
	names sync.Map
	// missed has the names of objects that were listed, but not found. If a later listing has one again, no merge has moved it.
	missed sync.Map
}

func (b *badBases) wasMissed(o *Object) bool {
	_, ok := b.missed.Load(o.Name())
	return ok
}

func (b *badBases) add(base *Base) { b.names.Store(base.Parts[0].Name(), true) }

func (b *badBases) has(base *Base) bool {
	_, ok := b.names.Load(base.Parts[0].Name())
	return ok
}

// explain adds to a *BadObjectError what can be had without the object. It records a bad base, if the last argument is not nil.
func (s *Span) explain(err error, known *badBases) error {
	b, ok := errors.AsType[*BadObjectError](err)
	if !ok {
		return err
	}
	explained := &BadObjectError{Name: b.Name, Err: b.Err}
	o, _ := parseName(b.Name)
	if o.Kind == KindLog {
		explained.Whole = s.First
		if o.From.Position > s.Bases[0].To.Position {
			explained.Whole = s.Logs[max(s.After(o.From.Position)-1, 0)].Last()
		}
		return explained
	}
	i := slices.IndexFunc(s.Bases, func(base *Base) bool { return base.Range == o.Range && base.Parts[0].Tag == o.Tag })
	if i >= 0 && known != nil {
		known.add(s.Bases[i])
		explained.Retry = slices.ContainsFunc(s.Bases[:i], func(base *Base) bool { return !known.has(base) })
	}
	return explained
}
