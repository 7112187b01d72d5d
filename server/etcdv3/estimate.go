package etcdv3

import (
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// fewKeys is how many single keys a request may read without an estimate. Kubernetes' gets and writes read one.
	fewKeys = 2
	// keyOverhead is about what a key takes in an answer, besides its name and value.
	keyOverhead = 48
	// maxEstimateKeys bounds the work for one estimate. That many keys make a large answer anyway.
	maxEstimateKeys = 1 << 20
	// deletedKeys is a guess at how many deleted keys a range visits at an old revision.
	deletedKeys = 1000
)

// keysRead returns how many single keys the answer to a request may have. A range counts as more than fewKeys.
func keysRead(req any) int {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return keysIn(r.GetRangeEnd())
	case *pb.PutRequest:
		if r.GetPrevKv() {
			return 1
		}
	case *pb.DeleteRangeRequest:
		if r.GetPrevKv() {
			return keysIn(r.RangeEnd)
		}
	case *pb.TxnRequest:
		var branches [2]int
		for i, ops := range [2][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				branches[i] += keysRead(requestOf(op))
			}
		}
		return max(branches[0], branches[1])
	}
	return 0
}

func keysIn(rangeEnd []byte) int {
	if len(rangeEnd) == 0 {
		return 1
	}
	return fewKeys + 1
}

func requestOf(op *pb.RequestOp) any {
	switch r := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return r.RequestRange
	case *pb.RequestOp_RequestPut:
		return r.RequestPut
	case *pb.RequestOp_RequestDeleteRange:
		return r.RequestDeleteRange
	case *pb.RequestOp_RequestTxn:
		return r.RequestTxn
	}
	return nil
}

// estimator finds the size of an answer from the index alone. It counts nothing for a range that the store will refuse.
type estimator struct {
	ix     *mvcc.Index
	caller *mvcc.Caller
	// enough ends the scan of a range at that size. 0: never.
	enough int64

	visited  int
	largest  int64 // the size of the largest key and value
	revision int64 // the oldest revision that a range names; 0 if none does
}

// of returns the memory that the answer to a request needs. For a transaction that is the need of its larger branch.
func (e *estimator) of(req any) int64 {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return e.ofRange(r)
	case *pb.PutRequest:
		if r.GetPrevKv() {
			return e.ofRange(&pb.RangeRequest{Key: r.Key})
		}
	case *pb.DeleteRangeRequest:
		if r.GetPrevKv() {
			return e.ofRange(&pb.RangeRequest{Key: r.Key, RangeEnd: r.RangeEnd})
		}
	case *pb.TxnRequest:
		var branches [2]int64
		for i, ops := range [2][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				branches[i] += e.of(requestOf(op))
			}
		}
		return max(branches[0], branches[1])
	}
	return 0
}

func (e *estimator) ofRange(r *pb.RangeRequest) int64 {
	if rev := r.GetRevision(); rev > 0 && (e.revision == 0 || rev < e.revision) {
		e.revision = rev
	}
	keys := mvcc.NewRange(r.GetKey(), r.GetRangeEnd())
	// A future revision may only mean that this server lags.
	rev, err := e.ix.CheckRevision(min(r.GetRevision(), e.ix.Rev))
	if err != nil || len(r.GetKey()) == 0 || r.CountOnly || e.ix.AuthEnabled() && e.ix.CheckRead(e.caller, keys) != nil {
		return 0
	}
	limit := int64(math.MaxInt64)
	if r.Limit > 0 && r.SortTarget != pb.RangeRequest_VALUE { // sorting by value reads all values
		limit = r.Limit
	}
	if mvcc.KeysOnly(r) && !mvcc.Filtered(r) {
		// A scan would take a good part of the time of such a request. So assume that the keys are a little longer than their prefix.
		return min(e.ix.Count(keys, e.ix.Rev), limit) * int64(len(r.Key)+2*keyOverhead)
	}
	if e.visited > maxEstimateKeys {
		return 0
	}
	visited, last := e.visited, lastCandidate(r)
	var count, sum, largest int64
	for key, v := range e.ix.Scan(keys, rev) {
		if e.visited++; e.visited > maxEstimateKeys || e.enough > 0 && sum >= e.enough {
			break
		}
		if !withinFilters(r, v) {
			continue
		}
		size := int64(len(key) + keyOverhead)
		if !mvcc.KeysOnly(r) {
			size += int64(v.Size)
		}
		count, sum, largest = count+1, sum+size, max(largest, size)
		if count == last {
			break
		}
	}
	if rev < e.ix.Rev && len(r.RangeEnd) > 0 {
		// The scan has also visited the keys that did not exist at that revision.
		e.visited = max(e.visited, visited+int(e.ix.Count(keys, e.ix.Rev))+deletedKeys)
	}
	e.largest = max(e.largest, largest)
	if count > limit {
		return min(sum, limit*largest) // the sort decides which keys stay
	}
	return sum
}

// lastCandidate returns how many matching keys decide the answer to a range, or 0 if all do.
func lastCandidate(r *pb.RangeRequest) int64 {
	switch {
	case r.Limit <= 0 || !mvcc.DefaultOrder(r):
		return 0
	case r.SortTarget == pb.RangeRequest_KEY:
		return r.Limit
	case mvcc.Filtered(r):
		return 0
	}
	return r.Limit + 1 // without a sort order, the store sorts only that many keys
}

func withinFilters(r *pb.RangeRequest, v *mvcc.Version) bool {
	return (r.MaxModRevision == 0 || v.Main <= r.MaxModRevision) && v.Main >= r.MinModRevision &&
		(r.MaxCreateRevision == 0 || v.Create <= r.MaxCreateRevision) && v.Create >= r.MinCreateRevision
}
