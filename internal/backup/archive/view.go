package archive

import (
	"cmp"
	"context"
	"encoding/binary"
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
	"github.com/keelson-io/keelson/sqllog/mvcc"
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

// View is a store at one moment, as a read-only log. The log has positions of its own, from 1 on, and no holes. It begins with the
// entries of a base, which all have the base's time. Its batch IDs are made from the positions.
type View struct {
	Store    StoreID
	Timeline TimelineID
	// At is the moment at which the View ends. Base is the moment after which it has every change.
	At, Base Point
	// Notes are sentences for the user, about how the View differs from what they may expect.
	Notes []string

	reader *reader
	span   *Span
	bad    *badBases
	pieces []placed
	last   int64 // the last position
	cache  valueCache
}

var _ drivers.Log = (*View)(nil)

// placed is a piece in a View. The View has its first n entries, at the positions after the field "after".
type placed struct {
	*stored
	after, n int64
}

// find returns the index of the piece that has a position. The result is len(v.pieces) if the position is beyond the end.
func (v *View) find(position int64) int {
	i, _ := slices.BinarySearchFunc(v.pieces, position, func(p placed, position int64) int { return cmp.Compare(p.after+p.n, position) })
	return i
}

func (v *View) explain(err error) error { return v.span.explain(err, v.bad) }

func endAt(position int64) drivers.End {
	end := drivers.End{Position: position}
	binary.BigEndian.PutUint64(end.Batch[8:], uint64(position))
	return end
}

// contents returns the entries of a piece as the View has them, without values.
func (v *View) contents(ctx context.Context, p *placed) (*contents, error) {
	c, err := v.reader.contents(ctx, p.stored)
	if err != nil {
		return nil, v.explain(err)
	}
	c.entries = c.entries[:p.n]
	for i := range c.entries {
		e := &c.entries[i]
		e.Position = p.after + int64(i) + 1
		// The base is compacted at its own revision. A later compaction at a lower revision must not promise the history before it.
		if e.Kind == mvcc.KindCompaction && p.object.Kind == KindLog {
			if r, err := mvcc.Decode(e); err == nil && r.Compact <= v.Base.Revision {
				e.Kind, e.Meta = idle.Kind, idle.Meta
			}
		}
	}
	if last := &c.entries[p.n-1]; last.Written == 0 {
		last.Written = v.At.Time.UnixMilli() // the View ends within a batch
	}
	return c, nil
}

// ReadIndex implements drivers.Log.
func (v *View) ReadIndex(context.Context) (drivers.Bounds, error) {
	return drivers.Bounds{End: endAt(v.last)}, nil
}

// Scan implements drivers.Log.
func (v *View) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	upTo := min(cmp.Or(opts.UpTo, v.last), v.last)
	if opts.After >= upTo {
		return nil
	}
	pieces := v.pieces[v.find(opts.After+1) : v.find(upTo)+1]
	ahead := v.reader.prefetch(ctx, unkeptMetas(pieces))
	defer ahead.stop()
	for i := range pieces {
		if err := ctx.Err(); err != nil {
			return err
		}
		p := &pieces[i]
		if p.metas == nil {
			ahead.reach(p.metaExtent)
		}
		c, err := v.contents(ctx, p)
		if err != nil {
			return err
		}
		var values []byte
		if opts.Values {
			if values, err = v.reader.values(ctx, p.stored); err != nil {
				return v.explain(err)
			}
		}
		from, to := max(opts.After-p.after, 0), min(upTo-p.after, p.n)
		for j := from; j < to; j++ {
			if opts.Values {
				c.entries[j].Value = c.value(values, j)
			}
			if !opts.Times {
				c.entries[j].Written = 0
			}
		}
		if err := fn(c.entries[from:to]); err != nil {
			return err
		}
	}
	return nil
}

// unkeptMetas returns the extents with those meta blocks of the pieces that are not in memory.
func unkeptMetas(pieces []placed) (extents []*extent) {
	for _, p := range pieces {
		if p.metas == nil {
			extents = append(extents, p.metaExtent)
		}
	}
	return extents
}

// Follow implements drivers.Log. A View never grows, so only its end can be followed.
func (v *View) Follow(ctx context.Context, after drivers.End, _ func(*drivers.Batch) error) error {
	switch {
	case after.Position < v.last:
		return drivers.ErrScrubbed
	case after != endAt(v.last):
		return drivers.ErrDiverged
	}
	<-ctx.Done()
	return ctx.Err()
}

// Append implements drivers.Log. It always fails.
func (v *View) Append(context.Context, drivers.End, *drivers.Batch) error { return drivers.ErrReadOnly }

// Scrub implements drivers.Log. It always fails.
func (v *View) Scrub(context.Context, []int64) error { return drivers.ErrReadOnly }

// Index returns the store's state at the View's moment. To bound its memory, the index lacks the history: read it only at Index.Rev.
func (v *View) Index(ctx context.Context) (*mvcc.Index, error) {
	loader := mvcc.NewLoader()
	err := v.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		if err := loader.Load(entries); err != nil {
			return err
		}
		if loader.Due() {
			loader.Forget()
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	ix := loader.Finish(endAt(v.last))
	if ix.Rev != v.At.Revision {
		return nil, fmt.Errorf("the backup's entries lead to revision %d, but its names say %d", ix.Rev, v.At.Revision)
	}
	return ix, nil
}

// readAhead is how many value blocks View.Live fetches ahead of its caller.
const readAhead = 2

// fetched has the live keys of one piece, with their values.
type fetched struct {
	keys []mvcc.Event
	err  error
}

// Live calls fn for each live key of an index of v, in revision order. It reads only the blocks that have such keys. fn may keep the
// value. Live drops its reference to the index before it reads the first block.
func (v *View) Live(ctx context.Context, ix *mvcc.Index, fn func(key string, v *mvcc.Version, value []byte) error) error {
	ctx, cancel := context.WithCancel(ctx)
	groups, pieces := v.byPiece(ix.LivePositions())
	extents := v.reader.prefetch(ctx, extentsOf(pieces))
	defer extents.stop()
	ahead := make(chan chan fetched, readAhead)
	defer func() {
		cancel()
		for next := range ahead {
			<-next
		}
	}()
	go func() {
		defer close(ahead)
		for i := 0; i < len(groups) && ctx.Err() == nil; i++ {
			next := make(chan fetched, 1)
			ahead <- next
			extents.reach(pieces[i].extent)
			go func(positions []int64) {
				var f fetched
				f.err = contain.Call(ctx, func() error { f = v.fetchLive(ctx, positions); return f.err })
				next <- f
			}(groups[i])
		}
	}()
	done := 0
	for next := range ahead {
		f := <-next
		if f.err != nil {
			return f.err
		}
		if done++; done < len(pieces) {
			v.reader.extents.leave(pieces[done-1], pieces[done])
		}
		for i := range f.keys {
			k := &f.keys[i]
			if err := fn(k.Key, &k.Version, k.Value); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// byPiece splits ascending positions into those of each piece.
func (v *View) byPiece(positions []int64) (groups [][]int64, pieces []*stored) {
	for len(positions) > 0 {
		p := &v.pieces[v.find(positions[0])]
		n, _ := slices.BinarySearch(positions, p.after+p.n+1)
		groups, pieces = append(groups, positions[:n]), append(pieces, p.stored)
		positions = positions[n:]
	}
	return groups, pieces
}

// fetchLive reads the puts at some positions of one piece.
func (v *View) fetchLive(ctx context.Context, positions []int64) fetched {
	p := &v.pieces[v.find(positions[0])]
	c, err := v.contents(ctx, p)
	if err != nil {
		return fetched{err: err}
	}
	block, err := v.reader.values(ctx, p.stored)
	if err != nil {
		return fetched{err: v.explain(err)}
	}
	keys, size := make([]mvcc.Event, len(positions)), 0
	for i, position := range positions {
		n := position - p.after - 1
		r, err := mvcc.Decode(&c.entries[n])
		if err != nil || len(r.Changes) != 1 {
			return fetched{err: v.explain(bad(p.object, "the entry at position %d is no put", position))}
		}
		keys[i] = r.Changes[0]
		keys[i].Value = c.value(block, n)
		size += len(keys[i].Value)
	}
	if size < len(block)/2 { // a few kept values must not pin the whole block
		for i := range keys {
			keys[i].Value = slices.Clone(keys[i].Value)
		}
	}
	return fetched{keys: keys}
}
