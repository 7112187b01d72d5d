package usage

import "strings"

// Time is in Unix milliseconds. Graphs have slots, and sums have periods. Both are numbered from the epoch, so all servers agree on them.
const (
	slotMS   = 5_000
	periodMS = 30_000
	keptMS   = 300_000

	periods = keptMS/periodMS + 1 // the current one is incomplete
	slots   = periods * periodMS / slotMS
)

// cell is an element of a ring. It holds the value of slot or period n.
type cell[V any] struct {
	n     int64
	value V
}

// current returns the value of slot or period n for writing. It replaces the value that had this place in the ring before.
func current[V any](ring []cell[V], n int64) *V {
	c := &ring[uint64(n)%uint64(len(ring))]
	if c.n != n {
		*c = cell[V]{n: n}
	}
	return &c.value
}

// valueAt returns the value of slot or period n, or the zero value.
func valueAt[V any](ring []cell[V], n int64) (v V) {
	if c := &ring[uint64(n)%uint64(len(ring))]; c.n == n {
		return c.value
	}
	return v
}

// window is the time from the beginning of a period until now.
type window struct{ from, now int64 }

func windowOf(now, length int64) window {
	return window{from: (now - min(length, keptMS)) / periodMS * periodMS, now: now}
}

// each yields the numbers of the window's slots or periods, which have the given length.
func (w window) each(length int64) func(func(int64) bool) {
	return func(yield func(int64) bool) {
		for n := w.from / length; n <= w.now/length && yield(n); n++ {
		}
	}
}

// maxRows is the capacity of a table.
const maxRows = 256

// candidates is the number of rows among which a full table chooses the one to replace.
const candidates = 8

// table has the counters of the busiest keys. A full table replaces the least busy of the next few rows. So a new row stays for at
// least maxRows/candidates replacements, and a busy key gets in even during a flood of rare ones.
type table[K comparable, V any] struct {
	byKey map[K]*row[K, V]
	rows  []*row[K, V]
	hand  int
	last  *row[K, V] // found last; comparing its key is cheaper than hashing
}

type row[K comparable, V any] struct {
	key K
	// uses counts the lookups. It halves with each period after the given one.
	uses, period int64
	value        V
}

func (r *row[K, V]) usesIn(period int64) int64 { return r.uses >> max(period-r.period, 0) }

// find returns the counters of a key, or nil.
func (t *table[K, V]) find(key K, period int64) *V {
	r := t.last
	if r == nil || r.key != key {
		if r = t.byKey[key]; r == nil {
			return nil
		}
		t.last = r
	}
	r.uses, r.period = r.usesIn(period)+1, period
	return &r.value
}

// insert returns zero counters for a key that the table does not have.
func (t *table[K, V]) insert(key K, period int64) *V {
	var r *row[K, V]
	if len(t.rows) < maxRows {
		r = new(row[K, V])
		t.rows = append(t.rows, r)
	} else {
		for _, c := range t.rows[t.hand : t.hand+candidates] {
			if r == nil || c.usesIn(period) < r.usesIn(period) {
				r = c
			}
		}
		t.hand = (t.hand + candidates) % maxRows
		delete(t.byKey, r.key)
	}
	if t.byKey == nil {
		t.byKey = map[K]*row[K, V]{}
	}
	*r = row[K, V]{key: key, uses: 1, period: period}
	t.byKey[key] = r
	return &r.value
}

// maxName is the number of bytes that the counters keep of a key, a prefix or a name.
const maxName = 512

func clip(name string) string { return name[:min(len(name), maxName)] }

// detach returns part, which is a beginning of key. The result does not keep a long key in memory.
func detach(part, key string) string {
	if len(key) > maxName {
		return strings.Clone(part)
	}
	return part
}
