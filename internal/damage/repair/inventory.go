package repair

import (
	"fmt"
	"math"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/damage/salvage"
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

func entryOf(r *salvage.Row) *drivers.Entry {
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
