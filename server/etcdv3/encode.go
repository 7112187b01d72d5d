package etcdv3

import (
	"context"
	"encoding/binary"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
