package mvcc

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sort"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/drivers"
)

// Quotas
//
// A quota limits a prefix, each child of a prefix, or one exact key. The keys that share one limit are a "scope". These rules hold:
//
//   - The use of a scope is the number of its live keys, and the total length of these keys and their values. The tree of keys has
//     these sums. So a quota has no state beyond its limits, and setting one visits no key.
//   - A request is refused if it raises the use of a scope, and leaves that use above the limit. A transaction is judged by the net
//     effect of its chosen branches. Every quota that covers a key applies. internal/kube has the only exceptions.
//   - The check precedes the request's first change. So a refusal has no effect, and never restarts the batch.
//   - A quota changes neither a revision nor a hash.
//   - A barrier follows a KindQuota entry, which is thus never the last entry of a log. That is part of the stored format.

// Limits of the quotas of one store.
const (
	maxQuotas      = 10_000 // the error in package etcdv3 has this number too
	maxQuotaPrefix = 1024
)

// Quota holds the limits of a prefix. A limit of 0 means no limit. Prefix, Each and Exact together identify a quota.
//
// A *Quota is also an internal request, which only root may send. It sets the quota, or removes it if it has no limit. The response is
// the previous *Quota, which may be nil.
type Quota struct {
	Prefix string
	// Each says that the limits hold for each child of the prefix separately. See Quota.Scope.
	Each bool
	// Bytes limits the total length of the live keys and their values. Keys limits their number.
	Bytes, Keys int64
	// WriteRate limits the bytes that are put in a second. The evaluator ignores it: each server enforces it for its own clients.
	WriteRate int64
	// Exact says that Prefix is a whole key, and that the quota covers no other. It excludes Each.
	Exact bool
}

// QuotaError is the error of a write that would exceed a quota.
type QuotaError struct {
	Quota Quota
	// Scope is the quota's prefix, or the child that is full.
	Scope string
	// OfKeys is true if the write exceeds Quota.Keys, and false if it exceeds Quota.Bytes.
	OfKeys bool
	// Encrypted is true for a small update of an encrypted Kubernetes object. Such an update may be part of a deletion.
	Encrypted bool
}

func (e *QuotaError) Error() string { return fmt.Sprintf("mvcc: the quota of %q is exceeded", e.Scope) }

// Validate returns an error if q cannot be stored.
func (q *Quota) Validate() error {
	switch {
	case len(q.Prefix) > maxQuotaPrefix:
		return fmt.Errorf("the prefix has %d bytes, but the prefix of a quota may have at most %d", len(q.Prefix), maxQuotaPrefix)
	case q.Exact && q.Each:
		return errors.New("a quota is either for one exact key or for each child")
	case q.Exact && q.Prefix == "":
		return errors.New("an exact key cannot be empty")
	case min(q.Bytes, q.Keys, q.WriteRate) < 0:
		return fmt.Errorf("a limit of %q is negative", q.Prefix)
	}
	return nil
}

func (q *Quota) unlimited() bool { return q.Bytes == 0 && q.Keys == 0 && q.WriteRate == 0 }

// Scope returns the name of the keys that share the quota's limits with key, which must begin with q.Prefix. Without q.Each that is
// the prefix. With q.Each it is the child: the key up to and including the first slash that does not directly follow the prefix. A key
// without such a slash is a child by itself.
func (q *Quota) Scope(key string) string { return q.scope(key).name }

// scope is a set of keys that share a limit.
type scope struct {
	name   string
	single bool // the scope has only the key "name". Otherwise it has all keys that begin with name
}

func (q *Quota) scope(key string) scope {
	if !q.Each {
		return scope{name: q.Prefix, single: q.Exact}
	}
	from := min(len(q.Prefix)+1, len(key))
	if i := strings.IndexByte(key[from:], '/'); i >= 0 {
		return scope{name: key[:from+i+1]}
	}
	return scope{name: key, single: true}
}

func (s scope) keys() Range {
	if s.single {
		return Range{s.name, s.name + "\x00"}
	}
	for i := len(s.name) - 1; i >= 0; i-- {
		if c := s.name[i]; c != 0xff {
			return Range{s.name, s.name[:i] + string([]byte{c + 1})}
		}
	}
	return Range{Start: s.name}
}

// Range returns all keys that the quota covers.
func (q *Quota) Range() Range { return scope{name: q.Prefix, single: q.Exact}.keys() }

// QuotaUse is the use of one scope of a quota.
type QuotaUse struct {
	// Range has the keys of the scope. Range.Start is the result of Quota.Scope.
	Range       Range
	Bytes, Keys int64
}

// QuotaUse yields the current use of the quota's prefix. With q.Each it yields the use of each child that has keys, in order. Each
// element takes logarithmic time.
func (ix *Index) QuotaUse(q *Quota) iter.Seq[QuotaUse] {
	useOf := func(r Range) QuotaUse {
		u := ix.keys.use(r)
		return QuotaUse{r, u.bytes, u.keys}
	}
	return func(yield func(QuotaUse) bool) {
		rest := q.Range()
		if !q.Each {
			yield(useOf(rest))
			return
		}
		for {
			var child Range
			for key := range ix.keys.live(rest) {
				child = q.scope(key).keys()
				break
			}
			if child.End == "" || !yield(useOf(child)) {
				return
			}
			rest.Start = child.End
		}
	}
}

// quotaTable holds the quotas of an index. A nil table is empty.
type quotaTable struct {
	byID tree[*storedQuota]

	// The list is made at the first lookup. So loading n quotas does not sort them n times.
	once   sync.Once
	sorted []listedQuota
	// Every put searches that list, mostly with a cold cache. So heads has the 8 bytes of each prefix that follow the common part.
	common string
	heads  []uint64
}

type storedQuota struct {
	Quota
	position int64
}

func (*storedQuota) weight() int { return 1 }

type listedQuota struct {
	Quota
	// outer is the index of the nearest earlier quota whose prefix begins this one's prefix, or -1.
	outer int
}

// The form is the first number of a stored quota, and serves as its version. Every release refuses a form that it does not know.
const (
	formPrefix = iota
	formEach
	formExact // unknown to release f08451f0
)

func (q *Quota) form() int64 {
	switch {
	case q.Exact:
		return formExact
	case q.Each:
		return formEach
	}
	return formPrefix
}

func (q *Quota) id() string { return string(rune(q.form())) + q.Prefix }

func (t *quotaTable) tree() tree[*storedQuota] {
	if t == nil {
		return tree[*storedQuota]{}
	}
	return t.byID
}

func (t *quotaTable) list() []listedQuota {
	if t == nil {
		return nil
	}
	t.once.Do(func() {
		for _, q := range t.byID.items(Everything) {
			t.sorted = append(t.sorted, listedQuota{Quota: q.Quota})
		}
		slices.SortStableFunc(t.sorted, func(a, b listedQuota) int { return cmp.Compare(a.Prefix, b.Prefix) })
		for t.common = t.sorted[0].Prefix; !strings.HasPrefix(t.sorted[len(t.sorted)-1].Prefix, t.common); {
			t.common = t.common[:len(t.common)-1]
		}
		for i, q := range t.sorted {
			t.heads = append(t.heads, t.head(q.Prefix))
			t.sorted[i].outer = covering(t.sorted, i-1, t.sorted[i].Prefix)
		}
	})
	return t.sorted
}

// head returns a number that sorts as the key does, unless two numbers are equal. The key must begin with t.common.
func (t *quotaTable) head(key string) uint64 {
	var b [8]byte
	copy(b[:], key[len(t.common):])
	return binary.BigEndian.Uint64(b[:])
}

// covering returns the first quota whose prefix begins key, among list[i] and its outer quotas. It returns -1 if there is none.
func covering(list []listedQuota, i int, key string) int {
	for i >= 0 && !strings.HasPrefix(key, list[i].Prefix) {
		i = list[i].outer
	}
	return i
}

// Quotas returns all quotas, sorted by prefix.
func (ix *Index) Quotas() (all []Quota) {
	for _, q := range ix.quotas.list() {
		all = append(all, q.Quota)
	}
	return all
}

// QuotaCount returns the number of quotas.
func (ix *Index) QuotaCount() int { return ix.quotas.tree().total() }

// QuotasOf yields the quotas that cover key, the innermost first. The caller must not modify them.
func (ix *Index) QuotasOf(key string) iter.Seq[*Quota] {
	return func(yield func(*Quota) bool) {
		t, list := ix.quotas, ix.quotas.list()
		if t == nil || !strings.HasPrefix(key, t.common) {
			return
		}
		head := t.head(key)
		last := sort.Search(len(list), func(i int) bool { return t.heads[i] > head || t.heads[i] == head && list[i].Prefix > key }) - 1
		for i := covering(list, last, key); i >= 0; i = list[i].outer {
			if q := &list[i].Quota; (!q.Exact || q.Prefix == key) && !yield(q) {
				return
			}
		}
	}
}

func (ev *evaluator) setQuota(q *Quota) (previous *Quota, _ error) {
	if err := q.Validate(); err != nil {
		return nil, err
	}
	b := ev.b
	switch old, ok := b.ix.quotas.tree().get(q.id()); {
	case ok:
		previous = new(old.Quota)
	case q.unlimited():
		return nil, nil
	case b.ix.QuotaCount() >= maxQuotas:
		return nil, ErrTooManyQuotas
	}
	b.applyQuota(*q, b.emit(KindQuota, q.Encode(), nil))
	b.writeBarrier(0) // the format does not let a log end with a quota
	return previous, nil
}

func (b *Builder) applyQuota(q Quota, pos int64) {
	all := b.ix.quotas.tree()
	if old, ok := all.get(q.id()); ok {
		b.discard(old.position)
	}
	if q.unlimited() {
		b.discard(pos)
		all = all.del(b.own, q.id())
	} else {
		all = all.set(b.own, q.id(), &storedQuota{q, pos})
	}
	if b.ix.quotas = nil; all.total() > 0 {
		b.ix.quotas = &quotaTable{byID: all}
	}
}

func (r *Restorer) quotas(all []Quota) error {
	for _, q := range all {
		if err := r.emit(drivers.Entry{Kind: KindQuota, Meta: q.Encode()}); err != nil {
			return err
		}
	}
	if len(all) == 0 {
		return nil
	}
	return r.emit(drivers.Entry{Kind: KindBarrier, Meta: []byte{plainMeta}}) // the format does not let a log end with a quota
}

// Encode returns the stored form of q, for the log and for snapshots.
func (q *Quota) Encode() []byte {
	return append(appendInts(nil, q.form(), q.Bytes, q.Keys, q.WriteRate), q.Prefix...)
}

// DecodeQuota is the inverse of Quota.Encode. It returns ErrBadEntry for malformed data.
func DecodeQuota(data []byte) (Quota, error) {
	d := decoder{buf: data}
	form := d.int()
	q := Quota{Each: form == formEach, Exact: form == formExact, Bytes: d.int(), Keys: d.int(), WriteRate: d.int()}
	q.Prefix = string(d.buf)
	if d.bad || form != q.form() || q.Validate() != nil {
		return Quota{}, fmt.Errorf("%w: quota", ErrBadEntry)
	}
	return q, nil
}

// use is a number of live keys, and the total length of these keys and their values. It can also be a change of those, or a limit.
type use struct{ keys, bytes int64 }

func (u use) plus(v use) use    { return use{u.keys + v.keys, u.bytes + v.bytes} }
func (u use) minus(v use) use   { return use{u.keys - v.keys, u.bytes - v.bytes} }
func (u use) within(v use) bool { return u.keys <= v.keys && u.bytes <= v.bytes }

// liveBytes returns the length of a live key and its value. It returns 0 for the items of all trees but the tree of keys.
func liveBytes[V weighted](keyBytes int, v V) int64 {
	if r, ok := any(v).(record); ok && !r.Tombstone() {
		return int64(keyBytes) + int64(r.Size)
	}
	return 0
}

// revisionOf returns the revision of a key's newest version, and 0 for the items of other trees.
func revisionOf[V weighted](v V) int64 {
	if r, ok := any(v).(record); ok {
		return r.Main
	}
	return 0
}

func useOf[V weighted](keyBytes int, v V) use { return use{int64(v.weight()), liveBytes(keyBytes, v)} }

func (n *node[V]) use() use { return use{int64(n.total), n.bytes} }

func (n *node[V]) add(u use) {
	n.total += int(u.keys)
	n.bytes += u.bytes
}

// use returns the use of r, in logarithmic time.
func (t tree[V]) use(r Range) use {
	if t.root == nil || !r.beforeEnd(r.Start) {
		return use{}
	}
	return t.root.useIn(r)
}

func (n *node[V]) useIn(r Range) (u use) {
	if r == Everything {
		return n.use()
	}
	if n.leaf() {
		for i, end := n.keys.within(r); i < end; i++ {
			u = u.plus(useOf(n.keys.at(i).len(), n.vals[i]))
		}
		return u
	}
	first, last := n.span(r)
	if first == last {
		return n.kids[first].useIn(r)
	}
	for _, k := range n.kids[first+1 : last] {
		u = u.plus(k.use())
	}
	return u.plus(n.kids[first].useIn(Range{Start: r.Start})).plus(n.kids[last].useIn(Range{End: r.End}))
}

// atMost reports whether the use of s is within limit. It is faster than tree.use if there is room to spare, because it stops at the
// first subtrees that hold all of s and are within the limit themselves.
func (t tree[V]) atMost(s scope, limit use) bool {
	n := t.root
	if n == nil {
		return use{}.within(limit)
	}
	if n.use().within(limit) {
		return true
	}
	for !n.leaf() {
		first := n.child(s.name)
		last := first
		for last+1 < len(n.kids) && n.keys.at(last+1).hasPrefix(s.name) {
			last++
		}
		var bound use
		for _, k := range n.kids[first : last+1] {
			bound = bound.plus(k.use())
		}
		if bound.within(limit) {
			return true
		}
		if first != last {
			break
		}
		n = n.kids[first]
	}
	return n.useIn(s.keys()).within(limit)
}
