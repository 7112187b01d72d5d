package mvcc

import (
	"bytes"
	"cmp"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
)

// ReadOnly reports whether all operations of r are range requests. As in etcd, any nested transaction counts as a write.
func ReadOnly(r *pb.TxnRequest) bool {
	return !anyOp(r, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
}

// Serializable reports whether all operations of r are serializable range requests.
func Serializable(r *pb.TxnRequest) bool {
	return !anyOp(r, func(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() })
}

func putsAnything(r *pb.TxnRequest) bool {
	return anyOp(r, func(op *pb.RequestOp) bool {
		return op.GetRequestPut() != nil || op.GetRequestTxn() != nil && putsAnything(op.GetRequestTxn())
	})
}

// anyOp reports whether f is true for an operation of either branch.
func anyOp(r *pb.TxnRequest, f func(*pb.RequestOp) bool) bool {
	return slices.ContainsFunc(r.Success, f) || slices.ContainsFunc(r.Failure, f)
}

// branch is the chosen side of a transaction: Success or Failure. Its field nested holds the branch of each nested transaction, in order.
type branch struct {
	succeeded bool
	ops       []*pb.RequestOp
	nested    []*branch
}

// txn evaluates a transaction in etcd's three steps. First, it chooses all branches, including nested ones. Second, it checks their
// operations against the state before the transaction. Third, it runs the operations in order, and each sees the earlier changes.
func (ev *evaluator) txn(r *pb.TxnRequest) (*pb.TxnResponse, error) {
	if ev.full() && putsAnything(r) {
		return nil, ErrNoSpace
	}
	if err := ev.permit(r); err != nil {
		return nil, err
	}
	br, err := ev.choose(r)
	if err != nil {
		return nil, err
	}
	var c checked
	if err := ev.check(br, &c); err != nil {
		return nil, err
	}
	if ev.b.ix.quotas != nil {
		if err := ev.checkQuotas(br.appendWrites(nil)); err != nil {
			return nil, err
		}
	}
	if err := ev.prefetch(c.kept); err != nil {
		return nil, err
	}
	resp, err := ev.do(br)
	if err != nil {
		return nil, err
	}
	resp.Header.Revision = ev.b.ix.Rev
	return resp, nil
}

func (ev *evaluator) choose(r *pb.TxnRequest) (*branch, error) {
	br := &branch{succeeded: true, ops: r.Success}
	for i, c := range r.Compare {
		if i%groupValues == 0 {
			if err := ev.prefetchCompares(r.Compare[i:min(i+groupValues, len(r.Compare))]); err != nil {
				return nil, err
			}
		}
		ok, err := ev.compare(c)
		if err != nil {
			return nil, err
		}
		if !ok {
			br.succeeded, br.ops = false, r.Failure
			break
		}
	}
	for _, op := range br.ops {
		if t := op.GetRequestTxn(); t != nil {
			n, err := ev.choose(t)
			if err != nil {
				return nil, err
			}
			br.nested = append(br.nested, n)
		}
	}
	return br, nil
}

// compare reports whether c is true for every key of its range. If the range has no keys, a compare of the value is false, and a
// compare of any other field treats that field as zero.
func (ev *evaluator) compare(c *pb.Compare) (holds bool, err error) {
	var effort int64
	if c.Target == pb.Compare_VALUE {
		holds, effort, err = ev.compareValues(c)
	} else {
		holds, effort = ev.compareVersions(c)
	}
	if err == nil {
		err = ev.effort.add(effort)
	}
	return holds, err
}

// compareVersions implements evaluator.compare for all targets except VALUE. The second result is the number of keys visited.
func (ev *evaluator) compareVersions(c *pb.Compare) (holds bool, effort int64) {
	for _, v := range ev.b.ix.Scan(NewRange(c.Key, c.RangeEnd), ev.b.ix.Rev) {
		effort++
		if !compareVersion(c, v, nil) {
			return false, effort
		}
	}
	return effort > 0 || compareVersion(c, &Version{}, nil), effort
}

// group collects the positions of values that are read together.
type group struct {
	positions []int64
	bytes     int64
}

// The compares of a transaction read their values in groups. A group has at most groupValues values, and about groupBytes bytes.
const (
	groupValues = 256
	groupBytes  = 4 << 20
)

func (g *group) add(v *Version) {
	g.positions = append(g.positions, v.Position)
	g.bytes += int64(v.Size)
}

func (g *group) full() bool { return len(g.positions) >= groupValues || g.bytes >= groupBytes }

// compareValues implements evaluator.compare for the target VALUE. It reads the values in groups. The second result is the cost of these
// reads, which counts toward maxEffort.
func (ev *evaluator) compareValues(c *pb.Compare) (holds bool, effort int64, err error) {
	var g group
	hold := func() (bool, error) {
		got, err := ev.values(g.positions)
		g = group{positions: g.positions[:0]}
		for _, value := range got {
			if err == nil && !compareVersion(c, &Version{}, value) {
				return false, nil
			}
		}
		return true, err
	}
	for _, v := range ev.b.ix.Scan(NewRange(c.Key, c.RangeEnd), ev.b.ix.Rev) {
		effort += valueEffort + int64(v.Size)/bytesEffort
		if g.add(v); !g.full() {
			continue
		}
		if ok, err := hold(); err != nil || !ok {
			return false, effort, err
		}
	}
	ok, err := hold()
	return ok && effort > 0, effort, err
}

// prefetchCompares prefetches the values needed by single-key comparisons with the target VALUE. It reads at most one group of values.
func (ev *evaluator) prefetchCompares(compares []*pb.Compare) error {
	var g group
	for _, c := range compares {
		if c.Target != pb.Compare_VALUE || len(c.RangeEnd) > 0 {
			continue
		}
		if v := ev.b.ix.Get(string(c.Key), ev.b.ix.Rev); v != nil {
			g.add(v)
		}
		if g.full() {
			break
		}
	}
	return ev.prefetch(g.positions)
}

// prefetch replaces ev.prefetched with the values at positions. It reads them in one call, as each read may cost a round trip.
func (ev *evaluator) prefetch(positions []int64) error {
	ev.prefetched = nil
	if len(positions) < 2 {
		return nil
	}
	got, err := ev.values(positions)
	if errors.Is(err, drivers.ErrCorrupt) {
		return nil // the transaction may not need the damaged value, so let it read one value at a time
	}
	if err != nil {
		return err
	}
	ev.prefetched = make(map[int64][]byte, len(got))
	for i, pos := range positions {
		ev.prefetched[pos] = got[i]
	}
	return nil
}

// checked holds what evaluator.check has learned from a transaction's operations so far.
type checked struct {
	// These two fields track deletes without an upper bound: whether the transaction has one, and the lowest start key among them.
	open bool
	from string
	// A put with ignore_value reuses the key's old value. These two fields hold the log positions and the total size of such values.
	kept  []int64
	bytes int64
}

// delete records r if its range has no upper bound, so that checkNestedPut can refuse a later put with ignore_value or ignore_lease in
// that range. Bounded deletes need no record: package etcdv3 already refuses a transaction in which one overlaps a put. The check in
// etcdv3 misses unbounded deletes because, like etcd, it treats their range as empty.
func (c *checked) delete(r *pb.DeleteRangeRequest) {
	if rng := NewRange(r.Key, r.RangeEnd); rng.End == "" && (!c.open || rng.Start < c.from) {
		c.open, c.from = true, rng.Start
	}
}

// check returns an error if an operation of the branch cannot run. For example, a put cannot keep the value or lease of a key that
// the transaction has deleted. etcd panics in that case.
func (ev *evaluator) check(br *branch, c *checked) error {
	nested := br.nested
	for _, op := range br.ops {
		var err error
		switch {
		case op.GetRequestRange() != nil:
			err = ev.checkRange(op.GetRequestRange())
		case op.GetRequestPut() != nil:
			err = ev.checkNestedPut(op.GetRequestPut(), c)
		case op.GetRequestDeleteRange() != nil:
			c.delete(op.GetRequestDeleteRange())
		case op.GetRequestTxn() != nil:
			err = ev.check(nested[0], c)
			nested = nested[1:]
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (ev *evaluator) checkNestedPut(r *pb.PutRequest, c *checked) error {
	if err := ev.checkPut(r); err != nil || !r.IgnoreValue && !r.IgnoreLease {
		return err
	}
	key := string(r.Key)
	if c.open && key >= c.from {
		return ErrDuplicateKey
	}
	if !r.IgnoreValue {
		return nil
	}
	v := ev.b.ix.Get(key, ev.b.ix.Rev)
	c.kept = append(c.kept, v.Position)
	if c.bytes += int64(v.Size); c.bytes > maxKeptBytes {
		return ErrTooCostly
	}
	return nil
}

// checkRange checks the revision of a range request against the state before the transaction. Unlike Index.CheckRevision, it treats a
// negative revision as an ordinary number: it returns ErrCompacted if that number is below the compact revision.
func (ev *evaluator) checkRange(r *pb.RangeRequest) error {
	switch {
	case r.Revision > ev.b.ix.Rev:
		return ErrFutureRev
	case r.Revision != 0 && r.Revision < ev.b.ix.Compact:
		return ErrCompacted
	}
	return ev.effort.add(ev.b.ix.effort(r))
}

func (ev *evaluator) do(br *branch) (*pb.TxnResponse, error) {
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: br.succeeded}
	resp.Responses = make([]*pb.ResponseOp, 0, len(br.ops))
	nested := br.nested
	for _, op := range br.ops {
		out := &pb.ResponseOp{}
		var err error
		switch {
		case op.GetRequestRange() != nil:
			var rr *pb.RangeResponse
			rr, err = ev.read(op.GetRequestRange())
			out.Response = &pb.ResponseOp_ResponseRange{ResponseRange: rr}
		case op.GetRequestPut() != nil:
			var pr *pb.PutResponse
			pr, err = ev.put(op.GetRequestPut())
			out.Response = &pb.ResponseOp_ResponsePut{ResponsePut: pr}
		case op.GetRequestDeleteRange() != nil:
			out.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: ev.deleteRange(op.GetRequestDeleteRange())}
		case op.GetRequestTxn() != nil:
			var tr *pb.TxnResponse
			tr, err = ev.do(nested[0])
			nested = nested[1:]
			out.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: tr}
		}
		if err != nil {
			return nil, err
		}
		resp.Responses = append(resp.Responses, out)
	}
	return resp, nil
}

// compareVersion reports whether v satisfies c. Unknown enum values are treated as in etcd. With an unknown c.Target, the two sides
// count as equal. With an unknown c.Result, the compare succeeds.
func compareVersion(c *pb.Compare, v *Version, value []byte) bool {
	var result int
	switch c.Target {
	case pb.Compare_VALUE:
		result = bytes.Compare(value, c.GetValue())
	case pb.Compare_CREATE:
		result = cmp.Compare(v.Create, c.GetCreateRevision())
	case pb.Compare_MOD:
		result = cmp.Compare(v.Main, c.GetModRevision())
	case pb.Compare_VERSION:
		result = cmp.Compare(v.Count, c.GetVersion())
	case pb.Compare_LEASE:
		result = cmp.Compare(v.Lease, c.GetLease())
	}
	switch c.Result {
	case pb.Compare_EQUAL:
		return result == 0
	case pb.Compare_NOT_EQUAL:
		return result != 0
	case pb.Compare_GREATER:
		return result > 0
	case pb.Compare_LESS:
		return result < 0
	}
	return true
}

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
