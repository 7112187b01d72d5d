package quota

import (
	"cmp"
	"hash/maphash"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// scopeID names the bucket of a scope. A changed rate begins with a new bucket, so raising a rate helps at once.
type scopeID struct {
	prefix string
	rate   int64
	each   bool
	exact  bool
	lane   lane
	child  uint64 // a hash, because a child can be as long as a key. 0 for a whole prefix, and for the shared bucket of QR4
}

// Charge holds the bytes that a request puts into each scope that has a write rate. It has each scope once.
type Charge []charged

type charged struct {
	quota *mvcc.Quota
	scope string
	child uint64 // see scopeID
	bytes int64
	put   *pb.PutRequest // nil if the scope has several
	// lane and bucket are set when the request is decided.
	lane   lane
	bucket *bucket
}

func (c *charged) id() scopeID {
	return scopeID{prefix: c.quota.Prefix, rate: c.quota.WriteRate, each: c.quota.Each, exact: c.quota.Exact, lane: c.lane, child: c.child}
}

// time is how long the rate takes to pay for the bytes.
func (c *charged) time() time.Duration {
	return time.Duration(float64(c.bytes) / float64(c.rate()) * float64(time.Second))
}

// Largest returns the most bytes that one scope is charged.
func (c Charge) Largest() (bytes int64) {
	for i := range c {
		bytes = max(bytes, c[i].bytes)
	}
	return bytes
}

// ChargeOf returns the charge of a request. The branch that a transaction will take is not known yet, so the larger one counts.
func ChargeOf(ix *mvcc.Index, request any) Charge {
	switch r := request.(type) {
	case *pb.PutRequest:
		return addPut(nil, ix, r)
	case *pb.TxnRequest:
		return chargeOfTxn(ix, r)
	}
	return nil
}

// exactChild sorts the scope of an exact key apart from that of the same prefix.
const exactChild = 1

var seed = maphash.MakeSeed()

func addPut(c Charge, ix *mvcc.Index, r *pb.PutRequest) Charge {
	key := string(r.Key)
	for q := range ix.QuotasOf(key) {
		if q.WriteRate == 0 || key == keyspace.CompactRevKey && len(r.Value) < 20 { // Kubernetes must be able to compact
			continue
		}
		put := charged{quota: q, put: r, scope: q.Scope(key), bytes: int64(len(key) + len(r.Value))}
		if r.IgnoreValue { // the old value is written again
			if old := ix.Get(key, ix.Rev); old != nil {
				put.bytes += int64(old.Size)
			}
		}
		if q.Each {
			put.child = maphash.String(seed, put.scope)
		} else if q.Exact {
			put.child = exactChild
		}
		c = append(c, put)
	}
	return c
}

func chargeOfTxn(ix *mvcc.Index, r *pb.TxnRequest) Charge {
	both := append(chargeOfOps(ix, r.Success), chargeOfOps(ix, r.Failure)...)
	return both.merge(func(a, b int64) int64 { return max(a, b) })
}

func chargeOfOps(ix *mvcc.Index, ops []*pb.RequestOp) (c Charge) {
	for _, op := range ops {
		if put := op.GetRequestPut(); put != nil {
			c = addPut(c, ix, put)
		} else if nested := op.GetRequestTxn(); nested != nil {
			c = append(c, chargeOfTxn(ix, nested)...)
		}
	}
	return c.merge(func(a, b int64) int64 { return a + b })
}

// merge combines the bytes of equal scopes, in place. Prefix and child identify a scope.
func (c Charge) merge(combine func(a, b int64) int64) Charge {
	if len(c) < 2 {
		return c
	}
	slices.SortFunc(c, func(a, b charged) int {
		return cmp.Or(cmp.Compare(a.quota.Prefix, b.quota.Prefix), cmp.Compare(a.child, b.child))
	})
	merged := c[:1]
	for _, put := range c[1:] {
		if last := &merged[len(merged)-1]; last.id() == put.id() {
			last.bytes = combine(last.bytes, put.bytes)
			last.put = nil
		} else {
			merged = append(merged, put)
		}
	}
	return merged
}
