package mvcc

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A transaction over these limits is refused before it changes anything. Without the limits, a 1.5 MiB request could read all keys 100,000
// times. The largest operation of a transaction is not counted, so one operation may always read the whole store.
const (
	// maxEffort is how many keys the compares and ranges of a transaction may visit, not counting the largest operation.
	maxEffort = 2_000_000
	// Comparing a value needs a read from the log. That read counts as (valueEffort + size/bytesEffort) visited keys. etcd's default
	// limits allow 128 compares of 1.5 MiB values. Such a transaction stays below maxEffort.
	valueEffort = 8
	bytesEffort = 128
	// maxKeptBytes limits the bytes that a transaction copies for puts with ignore_value. Each such put writes the old value to the log
	// again. A transaction within etcd's default limit of 128 puts stays below maxKeptBytes.
	maxKeptBytes = 256 << 20
)

// effort counts the keys that a transaction looks at.
type effort struct{ sum, largest int64 }

// add counts an operation that visits n keys. It returns ErrTooCostly if the total, without the largest operation, exceeds maxEffort.
func (e *effort) add(n int64) error {
	e.sum += n
	e.largest = max(e.largest, n)
	if e.sum-e.largest > maxEffort {
		return ErrTooCostly
	}
	return nil
}

// effort estimates how many keys a range request visits.
func (ix *Index) effort(r *pb.RangeRequest) int64 {
	rng := NewRange(r.Key, r.RangeEnd)
	if rng.single() {
		return 1
	}
	n := ix.Count(rng, ix.Rev)
	switch {
	// A read at an old revision visits every key in the range, including deleted keys. This is true even with CountOnly.
	case r.Revision > 0 && r.Revision < ix.Rev:
		return n + deferEffort
	case r.CountOnly:
		return 1
	case r.Limit > 0 && DefaultOrder(r) && !Filtered(r):
		return min(n, r.Limit)
	}
	return n
}

// Read is a range request of a transaction. It is answered later, by Result.Finish, so that a large range does not delay other writes.
// The answer comes from the state that the transaction saw.
type Read struct {
	ix   *Index
	r    *pb.RangeRequest
	resp *pb.RangeResponse
}

// deferEffort keeps large reads out of the commit loop. If Env.Later is set, a range request that visits more than this many keys runs
// later, in Result.Finish. So does any range request that sorts by value.
const deferEffort = 1000

// read answers a range request of a transaction. If the request is large, read returns an empty response that Result.Finish fills later.
func (ev *evaluator) read(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := ev.env.ended(); err != nil {
		return nil, err
	}
	if ev.env.Later && (ev.b.ix.effort(r) > deferEffort || r.SortTarget == pb.RangeRequest_VALUE) {
		resp := new(pb.RangeResponse)
		ev.reads = append(ev.reads, Read{ev.b.snapshot(), r, resp})
		return resp, nil
	}
	resp, fills, err := ev.b.ix.Range(r, ev.values)
	ev.fill(fills)
	return resp, err
}

// Finish completes the response: it runs res.Reads and fetches the values for res.Fills. Call it after the batch is appended.
func (res *Result) Finish(env Env) error {
	for _, read := range res.Reads {
		if err := env.ended(); err != nil {
			return err
		}
		resp, fills, err := read.ix.Range(read.r, env.Values)
		if err != nil {
			return err
		}
		read.resp.Header, read.resp.Kvs, read.resp.More, read.resp.Count = resp.Header, resp.Kvs, resp.More, resp.Count
		res.Fills = append(res.Fills, fills...)
	}
	res.Reads = nil
	return Fetch(res.Fills, env.Values)
}
