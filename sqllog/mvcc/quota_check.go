package mvcc

import (
	"cmp"
	"math"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/kube"
)

// write is a put or a delete of a request. One of its fields is set.
type write struct {
	put *pb.PutRequest
	del *pb.DeleteRangeRequest
}

// appendWrites appends the writes of a branch and of its nested branches, in the order in which they run.
func (br *branch) appendWrites(all []write) []write {
	nested := br.nested
	for _, op := range br.ops {
		if w := (write{op.GetRequestPut(), op.GetRequestDeleteRange()}); w != (write{}) {
			all = append(all, w)
		} else if op.GetRequestTxn() != nil {
			all, nested = nested[0].appendWrites(all), nested[1:]
		}
	}
	return all
}

func (q *Quota) limit() use {
	return use{cmp.Or(q.Keys, math.MaxInt64), cmp.Or(q.Bytes, math.MaxInt64)}
}

// checkQuotas returns a *QuotaError if the writes of a request would raise a scope's use above its limit. It changes nothing.
func (ev *evaluator) checkQuotas(writes []write) error {
	if ev.b.ix.quotas == nil || ev.b.ix.hasRoomFor(writes) {
		return nil
	}
	deleted := deletedBy(writes)
	scopes, err := ev.growthOf(writes, deleted)
	if err != nil {
		return err
	}
	for _, g := range scopes {
		if err := ev.judge(g, deleted); err != nil {
			return err
		}
	}
	return nil
}

// hasRoomFor is the quick test that most requests pass. It assumes that each put adds a key, and that all puts go to the same scope.
func (ix *Index) hasRoomFor(writes []write) bool {
	var most use
	for _, w := range writes {
		if w.put != nil {
			most = most.plus(use{1, int64(len(w.put.Key) + len(w.put.Value))})
		}
	}
	for _, w := range writes {
		if w.put == nil {
			continue
		}
		key := string(w.put.Key)
		for q := range ix.QuotasOf(key) {
			if !ix.keys.atMost(q.scope(key), q.limit().minus(most)) {
				return false
			}
		}
	}
	return true
}

// deletedBy returns the ranges that the writes delete, sorted and without overlap.
func deletedBy(writes []write) []Range {
	var all []Range
	for _, w := range writes {
		if w.del == nil {
			continue
		}
		if r := NewRange(w.del.Key, w.del.RangeEnd); r.beforeEnd(r.Start) {
			all = append(all, r)
		}
	}
	slices.SortFunc(all, func(a, b Range) int { return cmp.Compare(a.Start, b.Start) })
	merged := all[:0]
	for _, r := range all {
		switch last := len(merged) - 1; {
		case last < 0 || !merged[last].beforeEnd(r.Start):
			merged = append(merged, r)
		case r.End == "" || !merged[last].beforeEnd(r.End):
			merged[last].End = r.End
		}
	}
	return merged
}

// overlapping returns the ranges of a result of deletedBy that have keys of r.
func overlapping(sorted []Range, r Range) []Range {
	sorted = sorted[sort.Search(len(sorted), func(i int) bool { return sorted[i].beforeEnd(r.Start) }):]
	return sorted[:sort.Search(len(sorted), func(i int) bool { return !r.beforeEnd(sorted[i].Start) })]
}

// netPut is the final state of a key that a request puts, and does not delete afterwards.
type netPut struct {
	key   string
	value []byte
	// adds is the change of use. If the request deletes the key first, the key counts as new.
	adds use
	// alone is set if the request has no other write.
	alone     bool
	exemption *kube.QuotaPut // see netPut.exempt
}

// exempt returns a put that is alone, as package kube sees it. All scopes share the result, so that the value is opened once.
func (p *netPut) exempt() *kube.QuotaPut {
	if p.exemption == nil {
		p.exemption = &kube.QuotaPut{Key: p.key, Value: p.value, Adds: kube.QuotaUse{Keys: p.adds.keys, Bytes: p.adds.bytes}}
	}
	return p.exemption
}

// netPuts returns the puts that are left at the end of a request.
func (ev *evaluator) netPuts(writes []write, deleted []Range) (puts []netPut, _ error) {
	ix, seen := &ev.b.ix, map[string]bool{}
	for i, w := range slices.Backward(writes) {
		// A put with ignore_value changes no size. If an earlier put has set the value, that one counts.
		if w.put == nil || w.put.IgnoreValue || seen[string(w.put.Key)] {
			continue
		}
		p := netPut{key: string(w.put.Key), value: w.put.Value, adds: use{1, int64(len(w.put.Key) + len(w.put.Value))}, alone: len(writes) == 1}
		seen[p.key] = true
		if len(overlapping(deleted, NewRange(w.put.Key, nil))) > 0 {
			if err := ev.effort.add(int64(len(writes) - i)); err != nil {
				return nil, err
			}
			deletes := func(w write) bool { return w.del != nil && NewRange(w.del.Key, w.del.RangeEnd).Contains(p.key) }
			if slices.ContainsFunc(writes[i:], deletes) {
				continue
			}
		} else if old, ok := ix.keys.get(p.key); ok {
			p.adds = p.adds.minus(useOf(len(p.key), old))
		}
		puts = append(puts, p)
	}
	slices.Reverse(puts)
	return puts, nil
}

// growth holds the puts of a request into one scope.
type growth struct {
	quota *Quota
	scope scope
	puts  []*netPut
}

// growthOf groups the net puts of a request by scope. The order depends only on the request (I9).
func (ev *evaluator) growthOf(writes []write, deleted []Range) ([]growth, error) {
	puts, err := ev.netPuts(writes, deleted)
	if err != nil {
		return nil, err
	}
	type id struct {
		quota *Quota
		scope scope
	}
	var all []growth
	index := map[id]int{}
	for i := range puts {
		for q := range ev.b.ix.QuotasOf(puts[i].key) {
			s := q.scope(puts[i].key)
			at, ok := index[id{q, s}]
			if !ok {
				at, all = len(all), append(all, growth{quota: q, scope: s})
				index[id{q, s}] = at
			}
			all[at].puts = append(all[at].puts, &puts[i])
		}
	}
	return all, nil
}

// judge refuses a request that raises the use of one scope, and leaves that use above the limit.
func (ev *evaluator) judge(g growth, deleted []Range) error {
	keys, r := ev.b.ix.keys, g.scope.keys()
	var adds use
	for _, p := range g.puts {
		adds = adds.plus(p.adds)
	}
	for _, d := range overlapping(deleted, r) {
		if d.Start = max(d.Start, r.Start); r.End != "" && d.beforeEnd(r.End) {
			d.End = r.End
		}
		adds = adds.minus(keys.use(d))
	}
	if adds.within(use{}) {
		return nil
	}
	after, limit := keys.use(r).plus(adds), g.quota.limit()
	ofKeys := adds.keys > 0 && after.keys > limit.keys
	ofBytes := adds.bytes > 0 && after.bytes > limit.bytes
	if !ofKeys && !ofBytes {
		return nil
	}
	p := g.puts[0]
	if p.alone && p.exempt().Passes(g.exceededBy(after.minus(limit), &ev.b.ix)) {
		return nil
	}
	return &QuotaError{Quota: *g.quota, Scope: g.scope.name, OfKeys: ofKeys, Encrypted: p.alone && p.exempt().MayHideDeletion()}
}

// exceededBy describes a scope that would exceed its limits to package kube.
func (g growth) exceededBy(excess use, ix *Index) kube.QuotaScope {
	return kube.QuotaScope{
		Name: g.scope.name, QuotaPrefix: g.quota.Prefix, MaxBytes: g.quota.limit().bytes, Excess: kube.QuotaUse{Keys: excess.keys, Bytes: excess.bytes},
		AtMost: func(prefix string, most kube.QuotaUse) bool {
			return ix.keys.atMost(scope{name: prefix}, use{most.Keys, most.Bytes})
		},
	}
}
