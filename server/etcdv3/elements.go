package etcdv3

import (
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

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
