// Package history lists the changes of keys. It is the command keelson history, without flags and printing.
//
// FromServer asks a running server, and FromSource reads a backup or a snapshot. For the same changes and the same Query, both pass on
// the same items in the same order. A query uses one goroutine.
package history

import (
	"cmp"
	"errors"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Query asks for changes.
type Query struct {
	Keys Keys
	// The changes lie after Since, and up to Until. A zero Moment sets no bound.
	Since, Until source.Moment
	// Limit asks for the last so many items, or with Since for the first, unless NewestFirst is set. 0 is no limit.
	Limit       int64
	NewestFirst bool
	Detail      Detail
	// Item is called with each result. An error ends the query.
	Item func(Item) error
	// Status is told what is being read, and Note gets sentences for the user. Only FromSource needs them.
	Status, Note func(string)
}

// Detail says how much an Item has.
type Detail int

const (
	// Folded is like KeysOnly, but a deletion of many keys is one item.
	Folded Detail = iota
	// KeysOnly leaves the values out.
	KeysOnly
	// WithValues has the value of each change.
	WithValues
	// WithPrevious also has the value before it. It cannot be used with NewestFirst.
	WithPrevious
)

// Item is one change, or one deletion of many keys.
type Item struct {
	// Change is the oldest change of a deletion.
	Change   *historypb.Change
	Deletion *Deletion
	// Previous is the key's change before this one, if that was asked for and is known.
	Previous *historypb.Change
}

// Deletion sums up the deletes of an Item.
type Deletion struct {
	Keys int64
	// Last is the highest revision.
	Last int64
	// All keys have this prefix, and belong to this namespace. Either may be empty.
	Prefix, Namespace string
}

func (q *Query) hasSince() bool { return q.Since != source.Moment{} }

// wantsLast reports whether the query asks for the last items, oldest first.
func (q *Query) wantsLast() bool { return q.Limit > 0 && !q.hasSince() && !q.NewestFirst }

func (q *Query) keysOnly() bool { return q.Detail <= KeysOnly }

func (q *Query) diff() bool { return q.Detail == WithPrevious }

// folds reports whether a deletion of many keys is one item.
func (q *Query) folds() bool { return q.Detail == Folded && !q.Keys.Exact }

// errEnough ends a scan early.
var errEnough = errors.New("enough")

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
	return k.Namespace == "" || kube.InNamespace(k.Prefix, key, k.Namespace)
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
