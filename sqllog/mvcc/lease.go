package mvcc

import (
	"encoding/binary"
	"iter"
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
	l, _ := ix.leases.get(leaseKey(id))
	return l
}

// Leases yields every lease, by id.
func (ix *Index) Leases() iter.Seq[*Lease] {
	return func(yield func(*Lease) bool) {
		for _, l := range ix.leases.items(Everything) {
			if !yield(l) {
				return
			}
		}
	}
}

func (b *Builder) setLease(l *Lease) { b.ix.leases = b.ix.leases.set(b.own, leaseKey(l.ID), l) }

// attach adds a key to a lease. During a load, a key may come before its lease, because the lease's older entries were scrubbed. The
// key then goes into a placeholder lease with position 0. The lease's entry replaces the placeholder later.
func (b *Builder) attach(id int64, key string) {
	c := Lease{ID: id}
	if l := b.ix.Lease(id); l != nil {
		c = *l
	}
	c.keys = c.keys.set(b.own, key, attached{})
	b.setLease(&c)
}

func (b *Builder) detach(id int64, key string) {
	if l := b.ix.Lease(id); l != nil {
		c := *l
		c.keys = l.keys.del(b.own, key)
		b.setLease(&c)
	}
}
