package mvcc

import "github.com/keelson-io/keelson/drivers"

// Home is an internal request that records in which database a shared log lies. The response is nil.
// The record is kept in a KindBarrier entry, like the Identity. Snapshots and backups leave it out.
type Home struct {
	// Name is a hash of the database's identity and timeline. It is not 0.
	Name int64
	// Raise, if above 0, is added to the revision as by Bump, if the log has another Name. A standby ignores it.
	Raise int64
}

// HomeRecord is what the last Home has left.
type HomeRecord struct {
	Name int64
	// Suspected is the revision of the last raise by a Home. Settled is that of the last other raise before it.
	Suspected, Settled int64
}

// homeMeta is the first byte of the Entry.Meta of such an entry.
const homeMeta = 10

// Home returns the zero value if the log has no record.
func (ix *Index) Home() HomeRecord { return ix.home }

// Settles takes the revision of the last raise. It returns that of the last raise that somebody has made for a known loss.
func (h HomeRecord) Settles(raised int64) int64 {
	if raised == h.Suspected {
		return h.Settled
	}
	return raised
}

// HomeIn returns the record in an entry, if it holds one.
func HomeIn(e *drivers.Entry) (h HomeRecord, ok bool) {
	ok = e.Kind == KindBarrier && len(e.Meta) > 0 && e.Meta[0] == homeMeta && decodeInts(e.Meta[1:], &h.Name, &h.Suspected, &h.Settled) == nil
	return h, ok
}

func (ev *evaluator) moveHome(r *Home) error {
	b, h := ev.b, ev.b.ix.home
	if h.Name == r.Name {
		return nil
	}
	if h.Name != 0 && r.Raise > 0 && !b.ix.standby.Active() {
		h.Settled = h.Settles(b.ix.Raised())
		if err := ev.bump(&Bump{By: r.Raise}); err != nil {
			return err
		}
		h.Suspected = b.ix.Rev
	}
	h.Name = r.Name
	b.applyHome(h, b.emit(KindBarrier, appendInts([]byte{homeMeta}, h.Name, h.Suspected, h.Settled), nil))
	return nil
}

func (b *Builder) applyHome(h HomeRecord, position int64) {
	if b.ix.homePos != 0 {
		b.discard(b.ix.homePos)
	}
	b.ix.home, b.ix.homePos = h, position
}
