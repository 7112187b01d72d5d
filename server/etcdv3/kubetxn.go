package etcdv3

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// Kubernetes sends every write as a transaction of this form:
//
//	if mod_revision(key) == r { put or delete key } else { get key }    // a create has no else
//
// The protobuf library handles such messages by reflection, because they have "oneof" fields. That is slow, so this file decodes the
// request and encodes the response by hand. The library handles every other message.
//
// Invariant: a function in this file either leaves a message to the library, or has the same result as the library. The one exception
// is a response from a leader that runs a newer version: the encoder drops fields that this version does not know.

// Protobuf tags (field number<<3 | wire type) of the transaction's messages.
const (
	tagCompare, tagSuccess, tagFailure = 1<<3 | 2, 2<<3 | 2, 3<<3 | 2 // TxnRequest
	tagSucceeded, tagResponses         = 2<<3 | 0, 3<<3 | 2           // TxnResponse

	tagTarget, tagCompareKey, tagModRevision = 2<<3 | 0, 3<<3 | 2, 6<<3 | 0 // Compare
	tagRange, tagPut, tagDelete              = 1<<3 | 2, 2<<3 | 2, 3<<3 | 2 // RequestOp and ResponseOp

	tagKey, tagValue, tagLease = 1<<3 | 2, 2<<3 | 2, 3<<3 | 0 // PutRequest; a range and a delete have the same tagKey
	tagDeleted                 = 2<<3 | 0                     // DeleteRangeResponse
)

// fields is the unread part of an encoded message. Each method consumes the next field if that field is valid and has the given tag.
// Otherwise the method consumes nothing. So if bytes are left after all expected fields were read, the message has an unexpected field.
type fields []byte

func (f *fields) bytes(tag byte) (value fields, ok bool) {
	if len(*f) == 0 || (*f)[0] != tag {
		return nil, false
	}
	value, n := protowire.ConsumeBytes((*f)[1:])
	if n < 0 {
		return nil, false
	}
	*f = (*f)[1+n:]
	return value, true
}

func (f *fields) varint(tag byte) (value int64, ok bool) {
	if len(*f) == 0 || (*f)[0] != tag {
		return 0, false
	}
	v, n := protowire.ConsumeVarint((*f)[1:])
	if n < 0 {
		return 0, false
	}
	*f = (*f)[1+n:]
	return int64(v), true
}

// key reads a request's key, and reports whether it equals want.
func (f *fields) key(want []byte) bool {
	got, ok := f.bytes(tagKey)
	return ok && bytes.Equal(got, want)
}

// decodeKubeTxn decodes a Kubernetes write transaction into r. The result shares no memory with txn. For any other message, the
// function returns false and does not change r.
func decodeKubeTxn(txn fields, r *pb.TxnRequest) bool {
	compare, _ := txn.bytes(tagCompare)
	success, _ := txn.bytes(tagSuccess)
	failure, hasFailure := txn.bytes(tagFailure)
	target, _ := compare.varint(tagTarget)
	key, _ := compare.bytes(tagCompareKey)
	revision, hasRevision := compare.varint(tagModRevision)
	if len(txn) > 0 || len(compare) > 0 || target != int64(pb.Compare_MOD) || len(key) == 0 || !hasRevision {
		return false
	}
	if get, _ := failure.bytes(tagRange); hasFailure && (!get.key(key) || len(get) > 0 || len(failure) > 0) {
		return false
	}
	key = bytes.Clone(key)
	write := decodeKubeWrite(success, key)
	if write == nil {
		return false
	}
	r.Compare = []*pb.Compare{{Target: pb.Compare_MOD, Key: key, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}}
	r.Success = []*pb.RequestOp{write}
	if hasFailure {
		r.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}}
	}
	return true
}

// decodeKubeWrite decodes a plain put or delete of the key. It returns nil for any other operation.
func decodeKubeWrite(op fields, key []byte) *pb.RequestOp {
	if del, ok := op.bytes(tagDelete); ok {
		if !del.key(key) || len(del) > 0 || len(op) > 0 {
			return nil
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}
	}
	put, _ := op.bytes(tagPut)
	sameKey := put.key(key)
	value, _ := put.bytes(tagValue)
	lease, _ := put.varint(tagLease)
	if !sameKey || len(value) == 0 || len(put) > 0 || len(op) > 0 {
		return nil
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: bytes.Clone(value), Lease: lease}}}
}

// encodeKubeTxn encodes the response to a successful Kubernetes write: one put or delete. It returns nil for any other response.
func encodeKubeTxn(r *pb.TxnResponse) []byte {
	if !r.GetSucceeded() || r.Header == nil || len(r.Responses) != 1 {
		return nil
	}
	var buf [64]byte
	var tag byte
	var result []byte
	switch put, del := r.Responses[0].GetResponsePut(), r.Responses[0].GetResponseDeleteRange(); {
	case put.GetHeader() != nil && put.PrevKv == nil:
		tag, result = tagPut, appendHeader(buf[:0], put.Header)
	case del.GetHeader() != nil && len(del.PrevKvs) == 0:
		tag, result = tagDelete, appendUint(appendHeader(buf[:0], del.Header), tagDeleted, uint64(del.Deleted))
	default:
		return nil
	}
	b := appendBool(appendHeader(make([]byte, 0, len(buf)), r.Header), tagSucceeded, true)
	b = append(b, tagResponses, byte(2+len(result)), tag, byte(len(result))) // result has at most 57 bytes, so each length is one byte
	return append(b, result...)
}
