package etcdv3

import (
	"bytes"
	"context"
	"encoding/binary"
	"math/bits"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/gzip"  // the one compression that etcd knows
	_ "google.golang.org/grpc/encoding/proto" // the standard codec, for all messages without a shortcut
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// codec is gRPC's protobuf codec with two shortcuts. A message that is already encoded is sent unchanged. Kubernetes write
// transactions are decoded, and their responses encoded, by the faster code below.
type codec struct {
	encoding.CodecV2
	// decoding is a semaphore for large transactions. One of many tiny operations takes fifty times its size. Optional.
	decoding chan struct{}
	// maxTxnOps makes the codec apply MaxElements. It is 0 for the messages of other members, which carry many requests at once.
	maxTxnOps int
}

func newCodec() codec { return codec{CodecV2: encoding.GetCodecV2("proto")} }

// codec returns the codec for the server's calls.
func (s *Server) codec() codec {
	c := newCodec()
	if !s.opts.ForMembers {
		c.maxTxnOps = s.opts.TxnLimit()
	}
	if s.opts.Share != nil {
		c.decoding = make(chan struct{}, 1)
	}
	return c
}

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	switch m := v.(type) {
	case *encoded:
		return m.pieces, nil
	case *pb.TxnResponse:
		if b := encodeKubeTxn(m); b != nil {
			return mem.BufferSlice{mem.SliceBuffer(b)}, nil
		}
	}
	return c.CodecV2.Marshal(v)
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	// Try the shortcut only for a message in one buffer. A message in several buffers is large, so the protobuf
	// library's overhead matters little.
	if r, ok := v.(*pb.TxnRequest); ok && len(data) == 1 && decodeKubeTxn(data[0].ReadOnlyData(), r) {
		return nil
	}
	if m, ok := v.(proto.Message); ok && c.maxTxnOps > 0 && data.Len() > MaxElements(c.maxTxnOps) {
		whole := data.MaterializeToBuffer(mem.DefaultBufferPool()) // the standard codec would make the same copy
		defer whole.Free()
		if elementsLeft(MaxElements(c.maxTxnOps), whole.ReadOnlyData(), m.ProtoReflect().Descriptor(), 0) < 0 {
			return refuseElements(m, c.maxTxnOps)
		}
		data = mem.BufferSlice{whole}
	}
	if _, ok := v.(*pb.TxnRequest); ok && c.decoding != nil && data.Len() > sharedWindow {
		c.decoding <- struct{}{}
		defer func() { <-c.decoding }()
	}
	return c.CodecV2.Unmarshal(data, v)
}

// kvService is etcd's KV service, except that Range returns an encoded message.
func kvService() *grpc.ServiceDesc {
	desc := pb.KV_ServiceDesc
	desc.Methods = slices.Clone(desc.Methods)
	for i := range desc.Methods {
		if desc.Methods[i].MethodName == "Range" {
			desc.Methods[i].Handler = handleRange
		}
	}
	return &desc
}

func handleRange(srv any, ctx context.Context, dec func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
	r := new(pb.RangeRequest)
	if err := dec(r); err != nil {
		return nil, err
	}
	info := &grpc.UnaryServerInfo{Server: srv, FullMethod: pb.KV_Range_FullMethodName}
	return intercept(ctx, r, info, func(ctx context.Context, req any) (any, error) {
		return srv.(*kvServer).rangeEncoded(ctx, req.(*pb.RangeRequest))
	})
}

// Protobuf tags (field number<<3 | wire type) of etcdserverpb.RangeResponse and ResponseHeader.
const (
	tagHeader = 1<<3 | 2
	tagMore   = 3<<3 | 0
	tagCount  = 4<<3 | 0

	tagClusterID = 1<<3 | 0
	tagMemberID  = 2<<3 | 0
	tagRevision  = 3<<3 | 0
	tagRaftTerm  = 4<<3 | 0
)

// chunkSize is the size of the pooled buffers that long answers are encoded into.
const chunkSize = 256 << 10

// endSize is room for the fields after the keys. A buffer with slots must not grow, because the slots would stay behind.
const endSize = 16

// layOutRange encodes an answer without its values, and returns the slots for them.
func (s *Server) layOutRange(sel *mvcc.Selection) (m *encoded, slots [][]byte) {
	m, slots = &encoded{kvs: sel.Len()}, sel.Slots()
	buf := s.appendHeader(m.buffer(64+sel.Size(chunkSize-64)), sel.Rev)
	for next, need := 0, 0; ; {
		if buf, next, need = sel.LayOut(buf, next, slots); need == 0 {
			break
		}
		m.addPooled(buf)
		buf = m.buffer(max(need, chunkSize))
	}
	if cap(buf)-len(buf) < endSize {
		m.addPooled(buf)
		buf = m.buffer(endSize)
	}
	buf = appendBool(buf, tagMore, sel.More)
	buf = appendUint(buf, tagCount, uint64(sel.Count))
	m.addPooled(buf)
	return m, slots
}

// appendHeader appends a ResponseHeader as the first field of a response.
func (s *Server) appendHeader(b []byte, rev int64) []byte {
	c := &s.opts.Cluster
	return appendHeader(b, &pb.ResponseHeader{ClusterId: c.ID, MemberId: c.Member, Revision: rev, RaftTerm: c.Term()})
}

func appendHeader(b []byte, header *pb.ResponseHeader) []byte {
	var buf [48]byte
	h := appendUint(buf[:0], tagClusterID, header.ClusterId)
	h = appendUint(h, tagMemberID, header.MemberId)
	h = appendUint(h, tagRevision, uint64(header.Revision))
	h = appendUint(h, tagRaftTerm, header.RaftTerm)
	b = append(b, tagHeader, byte(len(h))) // four varint fields take less than 128 bytes, so the length fits in one byte
	return append(b, h...)
}

func appendUint(b []byte, tag byte, v uint64) []byte {
	if v == 0 {
		return b
	}
	return binary.AppendUvarint(append(b, tag), v)
}

func appendBool(b []byte, tag byte, v bool) []byte {
	if !v {
		return b
	}
	return append(b, tag, 1)
}

// encoded is a message in wire format, in pieces. Pieces may be shared with other messages and must not be changed.
type encoded struct {
	pieces mem.BufferSlice
	size   int
	kvs    int // number of keys in a range response, for logging
}

// add appends piece without copying it. Other messages may share the piece.
func (m *encoded) add(piece []byte) {
	m.pieces = append(m.pieces, mem.SliceBuffer(piece))
	m.size += len(piece)
}

// buffer returns an empty pooled buffer with room for at least size bytes. Fill the buffer, then pass it to addPooled.
func (m *encoded) buffer(size int) []byte {
	return (*answerBuffers.Get(size))[:0]
}

// addPooled appends a filled buffer. After sending the data, gRPC returns the buffer to the pool.
func (m *encoded) addPooled(buf []byte) {
	m.pieces = append(m.pieces, mem.NewBuffer(&buf, &answerBuffers))
	m.size += len(buf)
}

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

// bufferPool recycles the buffers of answers. gRPC's own pool clears each buffer, and has no size between 32 KiB and 1 MiB. This one
// clears nothing, so a buffer holds an earlier answer: its user must write every byte that it sends.
type bufferPool struct {
	sizes [largestPooled + 1]sync.Pool // by the logarithm of the capacity
}

// largestPooled is the logarithm of the largest capacity that is recycled.
const largestPooled = 21

var answerBuffers bufferPool

// Get implements mem.BufferPool.
func (p *bufferPool) Get(length int) *[]byte {
	size := bits.Len(uint(max(length, 1) - 1))
	if size > largestPooled {
		return new(make([]byte, length))
	}
	if buf, ok := p.sizes[size].Get().(*[]byte); ok {
		*buf = (*buf)[:length]
		return buf
	}
	return new(make([]byte, length, 1<<size))
}

// Put implements mem.BufferPool.
func (p *bufferPool) Put(buf *[]byte) {
	if size := bits.Len(uint(cap(*buf))) - 1; size <= largestPooled && cap(*buf) == 1<<size {
		p.sizes[size].Put(buf)
	}
}
