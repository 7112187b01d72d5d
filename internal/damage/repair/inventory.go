package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// inventory is the meaning of the rows that a plan has so far.
type inventory struct {
	// ix is the index of the rows, including those with a bad value.
	ix *mvcc.Index
	// newest has each key's newest version, which may be a tombstone.
	newest map[string]mvcc.Version
	// puts has the position of each put.
	puts map[revision]int64
	// bad lists the puts with a bad value.
	bad []*badValue
	// gaps ascend.
	gaps []*gap
	auth authTraces
}

type revision struct {
	main int64
	sub  int32
}

type badValue struct {
	mvcc.Event
	// superseded is the revision of the key's next change, or 0.
	superseded int64
}

// gap stands for the entries that are lost between two surviving changes of keys.
type gap struct {
	// count is the number of lost entries, from position first to last. It is 0 if that is unknown.
	count, first, last int64
	// The lost changes of keys, if any, had revisions in [from, to].
	from, to int64
	// onlyKeys is set if each lost entry was one whole revision.
	onlyKeys bool
}

const unbounded = math.MaxInt64

func (g *gap) has(rev int64) bool { return g.from <= rev && rev <= g.to }

func entryOf(r *damage.SalvagedRow) *drivers.Entry {
	return &drivers.Entry{Position: r.Position, Kind: r.Kind, Meta: r.Meta}
}

// makeInventory reads the plan's rows, and finds the bad values and the gaps. It is called again after rows were added.
func (p *plan) makeInventory() error {
	p.inventory = inventory{newest: map[string]mvcc.Version{}, puts: map[revision]int64{}}
	loader, waiting := mvcc.NewLoader(), map[string]*badValue{}
	g := gapFinder{plan: p, missing: p.db.Missing, previous: mvcc.Version{Main: 1}}
	if p.unlisted > 0 {
		g.open = &gap{first: 1, last: p.unlisted, from: 1}
	}
	for i := range p.rows {
		row := &p.rows[i]
		e := entryOf(row)
		r, err := mvcc.Decode(e)
		if err == nil {
			err = loader.LoadLean([]drivers.Entry{*e})
		}
		if err != nil {
			return fmt.Errorf("the entry at position %d cannot be decoded: %w. Has a newer Keelson written it? %s", row.Position, err, restoreInstead)
		}
		g.visit(row.Position, &r)
		p.auth.visit(e, &r)
		isPut := len(r.Changes) > 0 && !r.Changes[0].Tombstone()
		for _, c := range r.Changes {
			if old := waiting[c.Key]; old != nil {
				old.superseded = c.Main
				delete(waiting, c.Key)
			}
			p.newest[c.Key] = c.Version
		}
		if row.BadValue && (!isPut || r.Changes[0].Size == 0) {
			setValue(row, nil) // only a put needs its value, and the meta alone tells that a value is empty
		}
		if !isPut {
			continue
		}
		c := r.Changes[0]
		p.puts[revision{c.Main, c.Sub}] = row.Position
		if row.BadValue {
			waiting[c.Key] = &badValue{Event: c}
			p.bad = append(p.bad, waiting[c.Key])
		}
	}
	p.ix = loader.Finish(drivers.End{Position: p.end})
	g.finish()
	return nil
}

// gapFinder finds the gaps while the rows pass by.
type gapFinder struct {
	*plan
	missing  []int64      // the rest of Database.Missing
	position int64        // of the last row
	previous mvcc.Version // the last change
	open     *gap
}

// lose adds a range of lost positions to the open gap, or opens one.
func (g *gapFinder) lose(first, last int64) {
	switch {
	case first > last:
	case g.open == nil:
		g.open = &gap{count: last - first + 1, first: first, last: last, from: g.previous.Main}
	case g.open.count > 0:
		g.open.count, g.open.last = g.open.count+last-first+1, last
	default:
		g.open.last = max(g.open.last, last)
	}
}

// reach notes the entries that are lost before a position.
func (g *gapFinder) reach(position int64) {
	for ; len(g.missing) > 0 && g.missing[0] <= position; g.missing = g.missing[1:] {
		if p := g.missing[0]; p < position {
			g.lose(p, p)
		}
	}
	g.lose(max(g.position, g.db.Reach)+1, position-1)
	g.position = position
}

// visit takes the next surviving row. A row with a revision closes the open gap, and bounds the revisions that the gap may have had.
func (g *gapFinder) visit(position int64, r *mvcc.Record) {
	g.reach(position)
	next := mvcc.Version{Main: r.Marker, Position: position}
	if len(r.Changes) > 0 {
		next = r.Changes[0].Version
	}
	if next.Main == 0 {
		return
	}
	if o := g.open; o != nil && position > o.last {
		o.to = next.Main
		if next.Sub == 0 { // otherwise the first changes of this revision may be lost too
			o.to--
		}
		// Revisions have no gaps, unless a scrub, a restore or a marker has made some.
		dense := r.Marker == 0 && g.previous.Position >= g.db.Scrubbed && o.count > 0
		// If as many revisions are missing as entries, then no lost entry was about a lease, a user or a member.
		o.onlyKeys = dense && o.count == next.Main-g.previous.Main-1
		if o.onlyKeys {
			o.from++
		}
		g.gaps, g.open = append(g.gaps, o), nil
	}
	g.previous = next
}

func (g *gapFinder) finish() {
	g.reach(g.end + 1)
	if g.open != nil {
		g.open.to = unbounded
		g.gaps = append(g.gaps, g.open)
	}
	for _, o := range g.gaps {
		o.onlyKeys = o.onlyKeys && o.from > g.ix.Begun
	}
	if g.lostTail {
		g.gaps = append(g.gaps, &gap{first: g.end + 1, last: unbounded, from: g.ix.Rev + 1, to: unbounded})
	}
}

// gapAt returns a gap that may have had a change of this revision, or nil.
func (s *inventory) gapAt(rev int64) *gap {
	i, _ := slices.BinarySearchFunc(s.gaps, rev, func(g *gap, rev int64) int {
		if g.to < rev {
			return -1
		}
		return 1
	})
	if i < len(s.gaps) && s.gaps[i].has(rev) {
		return s.gaps[i]
	}
	return nil
}

// openSource returns nil if there is no source. The argument is the store's compact revision. The state reaches back to it if it can,
// so that it has all history that the store has.
func (o *Options) openSource(ctx context.Context, compact int64) (*source.State, error) {
	if o.From == nil {
		return nil, nil
	}
	state, err := o.From.OpenSince(ctx, o.At, max(compact, 1))
	if err != nil {
		return nil, err
	}
	// The users and roles of an inexact state may be those of another moment, and could grant too much.
	if err := state.CheckExact(); err != nil {
		return nil, errors.Join(err, state.Close())
	}
	if o.Opened != nil {
		o.Opened(state)
	}
	return state, nil
}

// noun returns what the messages call the source.
func (o *Options) noun() string {
	if o.From == nil {
		return "snapshot"
	}
	return o.From.Noun
}

// sourced is what a source offers beyond the rows that it can replace exactly.
type sourced struct {
	// meta is nil unless the source is known to be of this store.
	meta *etcdfile.Meta
	// live has the source's live keys. The element is nil unless the key has a bad value, or its revision lies in a gap.
	live map[string]*mvccpb.KeyValue
	// inGaps has the rows of the revisions in gaps with gap.onlyKeys.
	inGaps map[int64][]mvcc.Row
}

// takeFromSource takes from the source what it can replace exactly.
//
// A snapshot does not name its store: member IDs repeat, and it has no cluster ID. So the rows decide. A revision that both have must be
// equal, and there must be at least one such revision.
func (p *plan) takeFromSource(ctx context.Context) error {
	if len(p.bad)+len(p.gaps) == 0 {
		return nil
	}
	from, err := p.openSource(ctx, p.ix.Compact)
	if from == nil {
		return err
	}
	defer from.Close()
	p.source = sourced{live: map[string]*mvccpb.KeyValue{}, inGaps: map[int64][]mvcc.Row{}}
	badKeys, agreed := map[string]bool{}, false
	for _, b := range p.bad {
		badKeys[b.Key] = true
	}
	for row, err := range from.Rows(ctx) {
		kv := new(mvccpb.KeyValue)
		if err == nil {
			err = proto.Unmarshal(row.KeyValue, kv)
		}
		if err != nil || ctx.Err() != nil {
			return fmt.Errorf("read the %s: %w", p.noun(), cmp.Or(err, ctx.Err()))
		}
		key, g := string(kv.Key), p.gapAt(row.Main)
		if position, ok := p.puts[revision{row.Main, int32(row.Sub)}]; ok {
			agrees, err := p.compare(p.rowAt(position), kv)
			if err != nil {
				return err
			}
			agreed = agreed || agrees
		}
		if g != nil && g.onlyKeys {
			r := mvcc.Row{Main: row.Main, Sub: int32(row.Sub), Tombstone: row.Tombstone, KeyValue: slices.Clone(row.KeyValue)}
			p.source.inGaps[row.Main] = append(p.source.inGaps[row.Main], r)
		}
		switch {
		case row.Tombstone, row.Marker():
			delete(p.source.live, key)
		case g != nil, badKeys[key]:
			p.source.live[key] = kv
		default:
			p.source.live[key] = nil
		}
	}
	if !agreed {
		p.source = sourced{}
		p.say(Damaged, "the %s is not used: it shares no change with the store, so it may be of another one", p.noun())
		return nil
	}
	if p.source.meta, err = from.Meta(ctx); err != nil {
		return err
	}
	if err := p.fillGaps(); err != nil {
		return err
	}
	return p.makeInventory()
}

// compare compares a put with the source's row of the same revision, and repairs its value. It reports whether the two are known to be
// equal. It returns an error if they are known to differ.
func (p *plan) compare(row *damage.SalvagedRow, kv *mvccpb.KeyValue) (bool, error) {
	r, _ := mvcc.Decode(entryOf(row)) // makeInventory has decoded it before
	c := r.Changes[0]
	same := c.Key == string(kv.Key) && c.Create == kv.CreateRevision && c.Count == kv.Version && c.Lease == kv.Lease && int(c.Size) == len(kv.Value)
	proven := same && proves(row, kv.Value)
	if proven && !row.Checked && !row.BadValue {
		own, err := row.Value()
		proven = err == nil && slices.Equal(own, kv.Value)
	}
	valueDiffers := !proven && !row.BadValue && row.Checked // only an intact value with a checksum can disprove the source's
	switch {
	case !same, valueDiffers:
		return false, fmt.Errorf("the %s is of another store, or of a diverged copy of this one: revision %d differs. Give another %[1]s, or none", p.noun(), c.Main)
	case proven && row.BadValue:
		setValue(row, kv.Value)
		p.sayOf(Item{Outcome: Mended, Key: c.Key, Revision: c.Main}, "the value of revision %d is taken from the %s", c.Main, p.noun())
	}
	return proven, nil
}

// fillGaps rebuilds the entries of each gap whose revisions the source has, each with one change.
func (p *plan) fillGaps() error {
	var added []damage.SalvagedRow
	for _, g := range p.gaps {
		sourceHasHistory := g.from > p.source.meta.Compact
		contiguous := g.last-g.first+1 == g.count // otherwise the position of each revision is unknown
		fits := g.onlyKeys && sourceHasHistory && contiguous
		for rev := g.from; fits && rev <= g.to; rev++ {
			fits = len(p.source.inGaps[rev]) == 1
		}
		if !fits {
			continue
		}
		for rev := g.from; rev <= g.to; rev++ {
			r := mvcc.NewRestorer(0, func(e drivers.Entry) error {
				added = append(added, damage.SalvagedRow{Position: g.first + rev - g.from, Kind: e.Kind, Meta: e.Meta})
				setValue(&added[len(added)-1], e.Value)
				return nil
			})
			if err := r.Add(&p.source.inGaps[rev][0]); err != nil {
				return fmt.Errorf("read the %s: %w", p.noun(), err)
			}
		}
		p.say(Mended, "the %s supplies %s, beginning with revision %d", p.noun(), human.Count(g.count, "row"), g.from)
	}
	p.insert(added)
	return nil
}
