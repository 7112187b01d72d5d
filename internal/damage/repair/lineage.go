package repair

import (
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A repair records its losses in the lineage. So a backup that still has the lost writes is reported, and no other is.

// lineageBefore returns the lineage of the rows that are left, or nil.
func (p *plan) lineageBefore() *lineage.Lineage {
	if l := p.ix.LoggedLineage(); lineage.GenerationOf(p.last.Batch) == l.Current().ID {
		return l
	}
	return nil
}

// lineageAfter returns the lineage of the store that the changes lead to, at its new revision. It returns nil if that is unknown.
func (p *plan) lineageAfter(c changes, revision int64) *lineage.Lineage {
	l := p.lineageBefore()
	if l == nil {
		return nil
	}
	whole := p.ix.Rev // up to here nothing is lost
	for _, g := range p.gaps {
		whole = min(whole, g.from-1)
	}
	for _, b := range p.bad {
		if _, changed := c[b.Key]; changed && b.superseded == 0 {
			whole = min(whole, b.Main-1)
		}
	}
	if whole < l.Tally.Revision || len(c) > 0 {
		l = l.Back(whole).Begin(lineage.NewID(), whole)
		l = l.At(lineage.Tally{Revision: revision, Settings: l.Tally.Settings})
	}
	if p.source.meta != nil { // the repair has taken all that the source could add
		l = l.Waive(source.LineageOf(p.source.meta).Points()...)
	}
	return l
}

// stamp stamps the ID of the repair's batch, unless the lineage is unknown.
func (p *plan) stamp(id *drivers.BatchID, entries []drivers.Entry) {
	var r mvcc.LineageReader
	if l := p.lineageBefore(); l != nil {
		lineage.Stamp((*[16]byte)(id), l.Current().ID)
	}
	for i := range entries {
		_ = r.Add(&entries[i]) // they were just made
	}
	r.Stamp(id)
}
