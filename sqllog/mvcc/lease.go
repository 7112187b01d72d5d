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
