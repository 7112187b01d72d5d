package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/damage/salvage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
func (p *plan) compare(row *salvage.Row, kv *mvccpb.KeyValue) (bool, error) {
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
	var added []salvage.Row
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
				added = append(added, salvage.Row{Position: g.first + rev - g.from, Kind: e.Kind, Meta: e.Meta})
				setValue(&added[len(added)-1], e.Value)
				return nil
			})
			if err := r.Add(&p.source.inGaps[rev][0]); err != nil {
				return fmt.Errorf("read the %s: %w", p.noun(), err)
			}
		}
		p.say(Mended, "the %s supplies %s, beginning with revision %d", p.noun(), units.Count(g.count, "row"), g.from)
	}
	p.insert(added)
	return nil
}
