package etcdv3

import (
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func checkRange(r *pb.RangeRequest) error {
	if len(r.Key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	_, order := pb.RangeRequest_SortOrder_name[int32(r.SortOrder)]
	_, target := pb.RangeRequest_SortTarget_name[int32(r.SortTarget)]
	if !order || !target {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

func checkRangeStream(r *pb.RangeRequest) error {
	if err := checkRange(r); err != nil {
		return err
	}
	if !mvcc.DefaultOrder(r) {
		return status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	}
	if mvcc.Filtered(r) {
		return status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
	}
	return nil
}

func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.Key) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.IgnoreValue && len(r.Value) != 0:
		return rpctypes.ErrGRPCValueProvided
	case r.IgnoreLease && r.Lease != 0:
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

func checkDelete(r *pb.DeleteRangeRequest) error {
	if len(r.Key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

// checkTxn checks that a transaction is well-formed. For a nested transaction, the operations of its parents count towards maxOps.
func checkTxn(r *pb.TxnRequest, maxOps int) error {
	ops := max(len(r.Compare), len(r.Success), len(r.Failure))
	if ops > maxOps {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.Compare {
		if len(c.Key) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	}
	for _, side := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range side {
			if err := checkOp(op, maxOps-ops); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *pb.RequestOp, maxOps int) error {
	switch u := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		return checkRange(u.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(u.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDelete(u.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkTxn(u.RequestTxn, maxOps)
	}
	return rpctypes.ErrGRPCKeyNotFound // etcd's answer to an empty operation
}

// checkCollisions refuses a transaction that could change a key twice. It checks both the success and the failure branch.
func checkCollisions(r *pb.TxnRequest) error {
	for _, side := range [][]*pb.RequestOp{r.Success, r.Failure} {
		if len(side) == 0 || len(side) == 1 && side[0].GetRequestTxn() == nil {
			continue // nothing can collide; this is the usual case for a Kubernetes API server
		}
		if err := checkOverlaps(side); err != nil {
			return err
		}
	}
	return nil
}

// checkOverlaps returns an error if two operations put the same key, or if a key is both put and deleted. There are three exceptions:
//   - The two branches of a nested transaction may overlap, since only one branch runs.
//   - As in etcd, a nested transaction may delete a key that an earlier nested transaction of the same branch puts.
//   - A delete without an upper bound is ignored.
//
// Each branch is visited in this order: deletes, nested transactions, puts. Each put is checked against the changes that were visited
// before it and could run in the same request. The worst case is O(n log² n), which matters because a request can hold 50,000 operations.
func checkOverlaps(ops []*pb.RequestOp) error {
	keys := putKeys(nil, ops)
	slices.Sort(keys)
	keys = slices.Compact(keys)
	t := touched{puts: make([]int, len(keys)), dels: make([]int, len(keys)+1)}
	if !t.visit(newChanges(keys, ops)) {
		return rpctypes.ErrGRPCDuplicateKey
	}
	return nil
}

// putKeys appends the key of every put in ops to keys, including the puts in nested transactions.
func putKeys(keys []string, ops []*pb.RequestOp) []string {
	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			keys = append(keys, string(p.Key))
		}
		if n := op.GetRequestTxn(); n != nil {
			keys = putKeys(putKeys(keys, n.Success), n.Failure)
		}
	}
	return keys
}

// changes holds the puts and deletes of one branch. Each key is stored as its index in the sorted list of all keys that are put.
// Keys that are never put cannot collide.
type changes struct {
	dels   []span
	nested [][2]*changes // both branches of each nested transaction, the smaller first
	puts   []int
	size   int // number of changes, including nested ones
}

// span is the half-open interval of keys [from, to).
type span struct{ from, to int }

func newChanges(keys []string, ops []*pb.RequestOp) *changes {
	c := new(changes)
	number := func(key string) int {
		i, _ := slices.BinarySearch(keys, key)
		return i
	}
	for _, op := range ops {
		switch u := op.Request.(type) {
		case *pb.RequestOp_RequestPut:
			c.puts = append(c.puts, number(string(u.RequestPut.Key)))
		case *pb.RequestOp_RequestDeleteRange:
			r := mvcc.NewRange(u.RequestDeleteRange.Key, u.RequestDeleteRange.RangeEnd)
			// Skip empty spans. A delete without an upper bound counts as empty, as in etcd's check.
			if s := (span{number(r.Start), number(r.End)}); s.from < s.to {
				c.dels = append(c.dels, s)
			}
		case *pb.RequestOp_RequestTxn:
			n := [2]*changes{newChanges(keys, u.RequestTxn.Success), newChanges(keys, u.RequestTxn.Failure)}
			if n[0].size > n[1].size {
				n[0], n[1] = n[1], n[0]
			}
			if size := n[0].size + n[1].size; size > 0 {
				c.nested = append(c.nested, n)
				c.size += size
			}
		}
	}
	c.size += len(c.dels) + len(c.puts)
	return c
}

// touched counts, for each key, the puts and deletes that were visited so far.
type touched struct {
	puts []int
	dels []int // a Fenwick tree of where spans begin (+1) and end (-1)
}

// visit adds the changes in c to the counts. It returns false at the first put of a key that is already put or deleted.
//
// The two branches of a nested transaction cannot collide with each other. So the first branch is subtracted from the counts while the
// second is visited, and is then added back. The first branch is the smaller one, so each change is counted only O(log n) times.
func (t *touched) visit(c *changes) bool {
	for _, s := range c.dels {
		t.delete(s, 1)
	}
	for _, n := range c.nested {
		if !t.visit(n[0]) {
			return false
		}
		t.count(n[0], -1)
		if !t.visit(n[1]) {
			return false
		}
		t.count(n[0], 1)
	}
	for _, k := range c.puts {
		if t.puts[k] > 0 || t.deleted(k) {
			return false
		}
		t.puts[k]++
	}
	return true
}

// count adds the changes in c to the counts (by = 1), or subtracts these changes (by = -1).
func (t *touched) count(c *changes, by int) {
	for _, s := range c.dels {
		t.delete(s, by)
	}
	for _, n := range c.nested {
		t.count(n[0], by)
		t.count(n[1], by)
	}
	for _, k := range c.puts {
		t.puts[k] += by
	}
}

func (t *touched) delete(s span, by int) {
	for i := s.from + 1; i < len(t.dels); i += i & -i {
		t.dels[i] += by
	}
	for i := s.to + 1; i < len(t.dels); i += i & -i {
		t.dels[i] -= by
	}
}

func (t *touched) deleted(key int) bool {
	n := 0
	for i := key + 1; i > 0; i -= i & -i {
		n += t.dels[i]
	}
	return n > 0
}

// MaxElements returns how many elements all lists of a request may have together, given --max-txn-ops. An element can have two bytes
// on the wire and take a hundred in memory, so the size of a request does not bound the cost of decoding it.
func MaxElements(maxTxnOps int) int { return max(100_000, 3*min(maxTxnOps, math.MaxInt/3)) }

// elementsLeft subtracts the list elements of an encoded message from left. It stops as soon as the result is negative. It also stops
// at a malformed field, and at a depth that the decoder refuses. A packed list of numbers counts once, because it is cheap.
func elementsLeft(left int, message []byte, of protoreflect.MessageDescriptor, depth int) int {
	for len(message) > 0 && left >= 0 && depth <= protowire.DefaultRecursionLimit {
		number, kind, size := protowire.ConsumeField(message)
		if size < 0 {
			break
		}
		field := of.Fields().ByNumber(number)
		if field != nil && field.IsList() {
			left--
		}
		if field != nil && field.Message() != nil && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(message)
			inner, _ := protowire.ConsumeBytes(message[tag:])
			left = elementsLeft(left, inner, field.Message(), depth+1)
		}
		message = message[size:]
	}
	return left
}

// refuseElements takes the place of decoding a request with too many elements. gRPC reports each error of a codec as Internal. So a
// transaction becomes the smallest one that checkTxn refuses, and its client gets etcd's error.
func refuseElements(request proto.Message, maxTxnOps int) error {
	txn, ok := request.(*pb.TxnRequest)
	if !ok {
		return fmt.Errorf("keelson: the request's lists have too many elements: the limit is %d", MaxElements(maxTxnOps))
	}
	empty := new(pb.Compare)
	for range maxTxnOps + 1 {
		txn.Compare = append(txn.Compare, empty)
	}
	return nil
}
