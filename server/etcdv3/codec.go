package etcdv3

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/gzip"  // the one compression that etcd knows
	_ "google.golang.org/grpc/encoding/proto" // the standard codec, for all messages without a shortcut
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// codec is gRPC's protobuf codec with two shortcuts. A message that is already encoded is sent unchanged. Kubernetes write
// transactions are decoded, and their responses encoded, by the faster code in kubetxn.go.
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
