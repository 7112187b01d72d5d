package load

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// The numbers of the protobuf fields that a scan decodes itself.
const (
	fieldKvs   = 2 // of RangeResponse
	fieldKey   = 1 // of KeyValue
	fieldValue = 5 // of KeyValue
)

// scan is one list of the shared store. It compares every key and value with what was written.
//
// A scan is also the gRPC codec of its requests. The usual codec would copy a page of 80 MB twice and allocate every value, on the
// cores that the server needs. A scan passes one object after another through a small buffer.
type scan struct {
	values *Values
	each   int // the number of objects in a namespace
	// next and end are positions in the order of the keys: the object that must come next, and the one after the list's last.
	next, end int

	buffer []byte
	wrong  error // the codec's error, of which gRPC keeps only the text
}

// list reads the prefix as kube-apiserver does: each page continues after the previous one, at the first page's revision.
// A limit of 0 asks for a single page.
func (s *scan) list(ctx context.Context, c *clientv3.Client, prefix string, limit int) error {
	kv := pb.NewKVClient(c.ActiveConnection())
	req := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), Limit: int64(limit)}
	for s.next < s.end {
		first := s.next
		resp, err := kv.Range(ctx, req, grpc.ForceCodecV2(s), grpc.MaxCallRecvMsgSize(math.MaxInt32))
		if err != nil {
			return firstError(s.wrong, err)
		}
		if err := s.checkPage(resp, first, limit); err != nil {
			return err
		}
		if req.Revision == 0 {
			req.Revision = resp.GetHeader().GetRevision()
		}
		req.Key = append([]byte(objects.key(s.index(s.next-1))), 0)
	}
	return nil
}

// checkPage checks the length and the count of a page that began at the position first.
func (s *scan) checkPage(resp *pb.RangeResponse, first, limit int) error {
	left := s.end - first
	want := left
	if limit > 0 {
		want = min(left, limit)
	}
	if got := s.next - first; got != want || resp.Count != int64(left) || resp.More != (want < left) {
		return fmt.Errorf("%w: a page of %d keys with count %d and more %v, want %d of %d", ErrWrong, got, resp.Count, resp.More, want, left)
	}
	return nil
}

// index returns the index of the object at a position.
func (s *scan) index(position int) int { return position%s.each*objects.namespaces + position/s.each }

// Name implements encoding.CodecV2.
func (*scan) Name() string { return "proto" }

// Marshal implements encoding.CodecV2.
func (*scan) Marshal(v any) (mem.BufferSlice, error) {
	data, err := proto.Marshal(v.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(data)}, err
}

// Unmarshal implements encoding.CodecV2. It checks the objects of a RangeResponse, and stores only the other fields in v.
func (s *scan) Unmarshal(data mem.BufferSlice, v any) error {
	r := data.Reader()
	defer r.Close()
	var rest []byte
	for r.Remaining() > 0 {
		var err error
		if rest, err = s.readField(r, rest); err != nil {
			s.wrong = fmt.Errorf("%w: at position %d of a list: %w", ErrWrong, s.next, err)
			return s.wrong
		}
	}
	return proto.Unmarshal(rest, v.(proto.Message))
}

// readField reads one field of a RangeResponse. It checks an object, and appends any other field to rest.
func (s *scan) readField(r *mem.Reader, rest []byte) ([]byte, error) {
	tag, err := binary.ReadUvarint(r)
	if err != nil {
		return nil, err
	}
	n, err := binary.ReadUvarint(r) // the field's value or its length
	if err != nil {
		return nil, err
	}
	number, kind := protowire.DecodeTag(tag)
	if kind == protowire.VarintType {
		return protowire.AppendVarint(protowire.AppendVarint(rest, tag), n), nil
	}
	if kind != protowire.BytesType || n > uint64(r.Remaining()) {
		return nil, fmt.Errorf("field %d has type %d and length %d", number, kind, n)
	}
	s.buffer = slices.Grow(s.buffer[:0], int(n))[:n]
	if _, err := io.ReadFull(r, s.buffer); err != nil {
		return nil, err
	}
	if number != fieldKvs {
		return protowire.AppendBytes(protowire.AppendVarint(rest, tag), s.buffer), nil
	}
	return rest, s.checkObject(s.buffer)
}

// checkObject checks that an encoded KeyValue is the next object.
func (s *scan) checkObject(data []byte) error {
	var key, value []byte
	for len(data) > 0 {
		number, kind, length := protowire.ConsumeField(data)
		if length < 0 {
			return protowire.ParseError(length)
		}
		switch { // both tags take one byte
		case number == fieldKey && kind == protowire.BytesType:
			key, _ = protowire.ConsumeBytes(data[1:])
		case number == fieldValue && kind == protowire.BytesType:
			value, _ = protowire.ConsumeBytes(data[1:])
		}
		data = data[length:]
	}
	i := s.index(s.next)
	if want := objects.key(i); string(key) != want || string(value) != s.values.at(i, 0, objectSize) {
		return fmt.Errorf("%q with a value of %d bytes, want %s with the value that was written", key, len(value), want)
	}
	s.next++
	return nil
}
