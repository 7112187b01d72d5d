package mvcc

import (
	"encoding/binary"
	"iter"
	"maps"
	"slices"
)

// Lease is a granted lease. It is immutable.
type Lease struct {
	ID int64
	// TTL is the granted time to live in seconds.
	TTL int64
	// Remaining is the number of seconds that were left at the last checkpoint. 0 means the whole TTL, counted from the grant or the
	// last renewal.
	Remaining int64
	// Grant is a number that distinguishes the lease from earlier leases with the same id. It never changes. Another process may have a
	// different number for the same lease.
	Grant int64

	position int64
	renewal  int64 // see Renewal
	keys     tree[attached]
}

func (*Lease) weight() int { return 1 }

// Entry returns the log position of the lease's latest grant, checkpoint or renewal. It is the same on every server.
func (l *Lease) Entry() int64 { return l.position }

// Renewal returns the log position of the latest grant or renewal. It returns 0 if that entry was scrubbed before the log was loaded.
func (l *Lease) Renewal() int64 { return l.renewal }

// attached marks a key as attached to a lease.
type attached struct{}

func (attached) weight() int { return 1 }

// Keys yields the keys attached to the lease, ascending.
func (l *Lease) Keys() iter.Seq[string] {
	return func(yield func(string) bool) {
		for k := range l.keys.all(Everything) {
			if !yield(k) {
				return
			}
		}
	}
}

// KeyCount is the number of keys attached.
func (l *Lease) KeyCount() int { return l.keys.total() }

func leaseKey(id int64) string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], uint64(id))
	return string(b[:])
}

// Lease returns the lease with this id, or nil.
func (ix *Index) Lease(id int64) *Lease {
	if l := ix.leaseOrPlaceholder(id); l != nil && l.position != 0 {
		return l
	}
	return nil
}

func (ix *Index) leaseOrPlaceholder(id int64) *Lease {
	l, _ := ix.leases.get(leaseKey(id))
	return l
}

// Leases yields every lease, by id.
func (ix *Index) Leases() iter.Seq[*Lease] {
	return func(yield func(*Lease) bool) {
		for _, l := range ix.leases.items(Everything) {
			if l.position != 0 && !yield(l) {
				return
			}
		}
	}
}

func (b *Builder) setLease(l *Lease) { b.ix.leases = b.ix.leases.set(b.own, leaseKey(l.ID), l) }

// attach adds a key to a lease. A scrubbed or restored log may have the key before its lease, or lack the lease of an old version. The
// key then goes into a placeholder with position 0. No reader sees a placeholder. It ends with its last key, or with a grant of the lease.
func (b *Builder) attach(id int64, key string) {
	c := Lease{ID: id}
	if l := b.ix.leaseOrPlaceholder(id); l != nil {
		c = *l
	}
	c.keys = c.keys.set(b.own, key, attached{})
	b.setLease(&c)
}

func (b *Builder) detach(id int64, key string) {
	l := b.ix.leaseOrPlaceholder(id)
	if l == nil {
		return
	}
	c := *l
	if c.keys = l.keys.del(b.own, key); c.position == 0 && c.KeyCount() == 0 {
		b.ix.leases = b.ix.leases.del(b.own, leaseKey(id))
	} else {
		b.setLease(&c)
	}
}

// Rest says that a server stopped because it had no clients, so that the leases run on without it. It is kept in a KindBarrier entry,
// like the Identity. Package lessor has the rules.
//
// A *Rest is also an internal request, whose response is nil. It replaces the log's Rest, unless that has a higher Upto. If Since is 0,
// it instead removes the log's Rest, provided that has the same Upto.
type Rest struct {
	// Since is when the server stopped, in Unix milliseconds by the clock that all servers of the store share.
	Since int64
	// Upto is a position. At that time, no lease whose Entry is at most Upto had more time left than the log says.
	Upto int64
	// Left has the exact time that some of these leases had left, in milliseconds, by ID.
	Left map[int64]int64
}

// restMeta is the first byte of the Entry.Meta of a KindBarrier entry that holds a Rest.
const restMeta = 4

// Rest returns the log's Rest, or nil. The caller must not modify it.
func (ix *Index) Rest() *Rest { return ix.rest }

func (ev *evaluator) rest(r *Rest) {
	b := ev.b
	old := b.ix.rest
	if r.Since == 0 && (old == nil || old.Upto != r.Upto) || old != nil && old.Upto > r.Upto {
		return
	}
	meta := appendInts([]byte{restMeta}, r.Since, r.Upto)
	for _, id := range slices.Sorted(maps.Keys(r.Left)) {
		meta = appendInts(meta, id, r.Left[id])
	}
	r, _ = decodeRest(meta)
	b.applyRest(r, b.emit(KindBarrier, meta, nil))
}

func (b *Builder) applyRest(r *Rest, pos int64) {
	if b.ix.rest != nil {
		b.discard(b.ix.restPos)
	}
	if b.ix.rest, b.ix.restPos = r, pos; r.Since == 0 {
		b.ix.rest, b.ix.restPos = nil, 0
		b.discard(pos)
	}
}

// decodeRest returns false if a barrier's meta holds no Rest.
func decodeRest(meta []byte) (_ *Rest, ok bool) {
	if len(meta) == 0 || meta[0] != restMeta {
		return nil, false
	}
	d := decoder{buf: meta[1:]}
	r := &Rest{Since: d.int(), Upto: d.int(), Left: map[int64]int64{}}
	for len(d.buf) > 0 && !d.bad {
		id := d.int()
		r.Left[id] = d.int()
	}
	return r, !d.bad
}
