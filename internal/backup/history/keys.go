package history

import (
	"cmp"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Keys selects keys.
type Keys struct {
	// Prefix is what the keys begin with. With Exact it is the only key.
	Prefix string
	Exact  bool
	// Namespace limits the keys to one namespace of Kubernetes. Prefix is then kube-apiserver's --etcd-prefix.
	Namespace string
	// Except has the prefixes of keys that are left out.
	Except []string
}

// PrefixRange returns the range of all keys with the prefix.
func PrefixRange(prefix string) *historypb.Range {
	return &historypb.Range{Key: []byte(cmp.Or(prefix, "\x00")), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
}

// Range returns the range that Prefix and Exact select.
func (k Keys) Range() *historypb.Range {
	if k.Exact {
		return &historypb.Range{Key: []byte(k.Prefix)}
	}
	return PrefixRange(k.Prefix)
}

// Excluded returns the ranges of Except.
func (k Keys) Excluded() (ranges []*historypb.Range) {
	for _, prefix := range k.Except {
		ranges = append(ranges, PrefixRange(prefix))
	}
	return ranges
}

// InNamespace reports whether a key under the prefix belongs to the namespace. It is always true without a namespace.
func (k Keys) InNamespace(key string) bool {
	return k.Namespace == "" || keyspace.InNamespace(k.Prefix, key, k.Namespace)
}

// Selection is Keys in a form that can be searched.
type Selection struct {
	// Ranges are in key order, without the excluded keys. They cover other namespaces too.
	Ranges []mvcc.Range
	keys   Keys
}

// Selection works out the ranges.
func (k Keys) Selection() *Selection {
	keys := k.Range()
	ranges := []mvcc.Range{mvcc.NewRange(keys.Key, keys.RangeEnd)}
	for _, e := range k.Excluded() {
		out := mvcc.NewRange(e.Key, e.RangeEnd)
		var left []mvcc.Range
		for _, r := range ranges {
			if r.Start < out.Start {
				before := r
				if r.Contains(out.Start) {
					before.End = out.Start
				}
				left = append(left, before)
			}
			r.Start = max(r.Start, out.End)
			if out.End != "" && r.Contains(r.Start) {
				left = append(left, r)
			}
		}
		ranges = left
	}
	return &Selection{ranges, k}
}

// Has reports whether a key is selected.
func (s *Selection) Has(key string) bool {
	return slices.ContainsFunc(s.Ranges, func(r mvcc.Range) bool { return r.Contains(key) }) && s.keys.InNamespace(key)
}
