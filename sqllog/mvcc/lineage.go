package mvcc

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
)

// This file keeps a store's lineage in its log. Package lineage explains the idea. Two kinds of barriers hold it, so versions
// that do not know them can still read the log:
//
//	5  a revision, and the whole lineage    before the first write of a generation
//	6  a revision, and a tally              before an expiry or a raise, and after a change of users, roles or quotas
//
// The tally of a barrier holds up to its revision. Each later revision is a client's, so an ordinary write needs no barrier.
// A barrier precedes the revisions that it explains, because a restore may end the log at any revision.
const (
	lineageMeta = 5
	tallyMeta   = 6
)

// HoldsLineage reports whether an entry is one of these barriers.
func HoldsLineage(e *drivers.Entry) bool { return e.Kind == KindBarrier && isDescent(e.Meta) }

func isDescent(meta []byte) bool {
	return len(meta) > 0 && (meta[0] == lineageMeta || meta[0] == tallyMeta)
}

// descent is what the barriers say.
type descent struct {
	list  *lineage.Lineage // its Tally does not count; nil if no barrier has a list
	tally lineage.Tally
	upTo  int64
	// listPos and tallyPos are the positions of the two barriers, or 0.
	listPos, tallyPos int64
}

func (d *descent) tallyAt(revision int64) lineage.Tally {
	t := d.tally
	if revision > max(d.upTo, 1) {
		t.Revision = revision
	}
	return t
}

// at returns nil if the store has writes, but no list.
func (d *descent) at(revision int64) *lineage.Lineage {
	l := cmp.Or(d.list, new(lineage.Lineage)).At(d.tallyAt(revision))
	if len(l.Generations) == 0 && l.Tally != (lineage.Tally{}) {
		return nil
	}
	return l
}

// stamps reports whether the batch at an end of the log was written with these barriers in mind. If not, an earlier release has written it,
// and the barriers may be out of date.
func (d *descent) stamps(end drivers.End) bool {
	return end.Batch != drivers.BatchID{} && lineage.GenerationOf(end.Batch) == d.list.Current().ID
}

// load applies a barrier. It reports whether the barrier is one of the two, and returns the positions of those that it supersedes.
func (d *descent) load(meta []byte, pos int64) (superseded [2]int64, ok bool) {
	if !isDescent(meta) {
		return superseded, false
	}
	in := decoder{buf: meta[1:]}
	next := descent{upTo: in.int()}
	if meta[0] == lineageMeta {
		superseded, next.listPos = [2]int64{d.listPos, d.tallyPos}, pos
		if next.list = lineage.Decode(in.buf); next.list == nil {
			return [2]int64{}, false
		}
		next.tally = next.list.Tally
	} else {
		superseded, next.tallyPos = [2]int64{d.tallyPos}, pos
		next.list, next.listPos, next.tally = d.list, d.listPos, lineage.Tally{Revision: in.int(), Settings: in.int()}
	}
	if in.bad {
		return [2]int64{}, false
	}
	*d = next
	return superseded, true
}

func encodeLineage(l *lineage.Lineage, upTo int64) []byte {
	return append(appendInts([]byte{lineageMeta}, upTo), l.Encode()...)
}

// applyDescent reports whether a barrier is about the lineage.
func (b *Builder) applyDescent(meta []byte, pos int64) bool {
	superseded, ok := b.ix.descent.load(meta, pos)
	for _, old := range superseded {
		if old != 0 {
			b.discard(old)
		}
	}
	return ok
}

// Lineage returns the store's lineage. It is nil if the last batch was written without regard to it, as by an earlier release.
func (ix *Index) Lineage() *lineage.Lineage {
	if ix.descent.stamps(ix.End) {
		return ix.descent.at(ix.Rev)
	}
	if l := ix.pendingLineage(); l != nil || !ix.untouched() {
		return l
	}
	return new(lineage.Lineage)
}

// WithPending returns the index with a lineage that a restore has left beside the log. It is ignored if the log has gone on since.
func (ix *Index) WithPending(p lineage.Pending) *Index {
	if p.Lineage == nil || p.Batch != ix.End.Batch {
		return ix
	}
	with := *ix
	with.pending = &p
	return &with
}

func (ix *Index) pendingLineage() *lineage.Lineage {
	if ix.pending == nil || ix.pending.Batch != ix.End.Batch {
		return nil
	}
	return ix.pending.Lineage
}

// LoggedLineage is like Lineage, for a log that has no batch IDs, such as a moment of a backup.
func (ix *Index) LoggedLineage() *lineage.Lineage {
	if ix.descent.list == nil && ix.descent.upTo == 0 && !ix.untouched() {
		return nil
	}
	return ix.descent.at(ix.Rev)
}

func (ix *Index) untouched() bool {
	return ix.Rev == 1 && ix.AuthRev == 1 && ix.QuotaCount() == 0 && ix.descent.list == nil
}

// Descend emits the lineage of a log that ends at the given revision. It emits nothing for nil.
func (r *Restorer) Descend(l *lineage.Lineage, revision int64) error {
	if l == nil {
		return nil
	}
	return r.emit(drivers.Entry{Kind: KindBarrier, Meta: encodeLineage(l, revision)})
}

// LineageReader finds the lineage of a log without building its index. The zero value is ready.
type LineageReader struct {
	descent  descent
	revision int64
	record   Record
}

// Add takes the next entry. It does not need the value.
func (r *LineageReader) Add(e *drivers.Entry) error {
	if e.Kind == KindBarrier {
		r.descent.load(e.Meta, e.Position)
		return nil
	}
	err := r.record.decode(e)
	r.revision = max(r.revision, r.record.Marker, r.record.Compact)
	if err == nil && len(r.record.Changes) > 0 {
		r.revision = max(r.revision, r.record.Changes[0].Main)
	}
	return err
}

// Revision is the store's revision after the entries so far.
func (r *LineageReader) Revision() int64 { return max(r.revision, 1) }

// Lineage is like Index.Lineage, for the end of the log that the entries lead to.
func (r *LineageReader) Lineage(end drivers.End) *lineage.Lineage {
	if !r.descent.stamps(end) {
		return nil
	}
	return r.descent.at(r.revision)
}

// Stamp stamps the ID of a batch that ends with the entries so far, if the log has a lineage.
func (r *LineageReader) Stamp(id *drivers.BatchID) {
	if r.descent.list != nil {
		lineage.Stamp((*[16]byte)(id), r.descent.list.Current().ID)
	}
}

// Waive is an internal request that gives up the writes which only another history has. The response is nil.
type Waive struct{ Other *lineage.Lineage }

// lineageKeeper is the part of a Builder that writes the barriers. The zero value writes none.
type lineageKeeper struct {
	newGeneration func() uint64
	// mustBegin is set until the batch has begun a generation that is due.
	mustBegin, began bool
	wrote            bool
	// unlogged is set while the index has an adopted or a pending list that no barrier has.
	unlogged bool
	// openTally is the number of entries up to the batch's last tally, if no client has written since. Otherwise it is 0.
	openTally int
}

func (b *Builder) keepLineage(env *Env) {
	if env.NewGeneration == nil {
		return
	}
	b.keeper = lineageKeeper{newGeneration: env.NewGeneration, mustBegin: env.BeginGeneration}
	ix, d := &b.ix, &b.ix.descent
	unlogged := ix.pendingLineage()
	if known := d.stamps(ix.End) && (d.list != nil || d.at(ix.Rev) != nil); unlogged == nil && !known && !ix.untouched() {
		id := binary.BigEndian.Uint64(ix.End.Batch[:]) // copies of this log choose the same
		if id == 0 {
			id = env.NewGeneration()
		}
		unlogged = lineage.Adopt(id, ix.Rev)
	}
	if unlogged != nil {
		d.list, d.tally, d.upTo = unlogged, unlogged.Tally, ix.Rev
		b.keeper.unlogged = true
	}
	b.keeper.mustBegin = b.keeper.mustBegin || d.list == nil || d.list.Closed()
}

func (b *Builder) writeLineage(l *lineage.Lineage, upTo int64) {
	meta := encodeLineage(l, upTo)
	b.applyDescent(meta, b.emit(KindBarrier, meta, nil))
	b.keeper.unlogged, b.keeper.openTally = false, 0
}

// writeTally rewrites the batch's last tally if it can, so that many expiries need only one.
func (b *Builder) writeTally(t lineage.Tally, upTo int64) {
	k, d := &b.keeper, &b.ix.descent
	if k.unlogged {
		b.writeLineage(d.list.At(t), upTo)
		return
	}
	meta := appendInts([]byte{tallyMeta}, upTo, t.Revision, t.Settings)
	if k.openTally > 0 {
		b.entries[k.openTally-1].Meta = meta
		d.tally, d.upTo = t, upTo
		return
	}
	b.applyDescent(meta, b.emit(KindBarrier, meta, nil))
	k.openTally = len(b.entries)
}

// beforeClientWrite begins a generation if this is the first client write since a start, a new term, or a possible loss of commits.
// So the writes of one generation are one sequence, however often the store is copied.
func (b *Builder) beforeClientWrite() {
	k := &b.keeper
	if k.mustBegin {
		b.writeLineage(b.ix.descent.at(b.ix.Rev).Begin(k.newGeneration(), b.ix.Rev), b.ix.Rev)
		k.mustBegin, k.began = false, true
	}
	k.wrote, k.openTally = true, 0
}

// beforeOwnRevision is called before the server itself takes the store to a revision. That revision must not count as a client's write,
// or a store that only expires leases would seem to have writes that its successor lacks.
func (b *Builder) beforeOwnRevision(revision int64) {
	if b.keeper.newGeneration != nil {
		b.writeTally(b.ix.descent.tallyAt(b.ix.Rev), revision)
	}
}

// countSettings is called after a request that has made no revision, with its entries. A new key for tokens is no client's change.
func (b *Builder) countSettings(entries []drivers.Entry, hadAuth bool) {
	isSetting := func(e drivers.Entry) bool { return e.Kind == KindUser || e.Kind == KindRole || e.Kind == KindQuota }
	if b.keeper.newGeneration == nil || hadAuth == b.ix.AuthEnabled() && !slices.ContainsFunc(entries, isSetting) {
		return
	}
	b.beforeClientWrite()
	t := b.ix.descent.tallyAt(b.ix.Rev)
	t.Settings++
	b.writeTally(t, b.ix.Rev)
}

func (b *Builder) waive(w *Waive) {
	if b.keeper.newGeneration != nil && w.Other != nil {
		b.writeLineage(b.ix.descent.at(b.ix.Rev).Waive(w.Other.Points()...), b.ix.Rev)
	}
}

// logAdoption is called after a request that has added entries.
func (b *Builder) logAdoption() {
	if b.keeper.unlogged {
		b.writeLineage(b.ix.descent.list, b.ix.Rev)
	}
}

// BeganGeneration reports whether the entries begin a generation.
func (b *Builder) BeganGeneration() bool { return b.keeper.began }

// Stamp must be called with the random ID of the batch that has the entries. It does nothing without Env.NewGeneration.
func (b *Builder) Stamp(id *drivers.BatchID) {
	switch generation := b.ix.descent.list.Current().ID; {
	case b.keeper.newGeneration == nil:
	case b.keeper.wrote:
		lineage.StampWrite((*[16]byte)(id), generation)
	default:
		lineage.Stamp((*[16]byte)(id), generation)
	}
}
