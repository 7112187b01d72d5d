package etcdv3

import (
	"bytes"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// kubeTxns returns the transactions with which Kubernetes creates, updates and deletes a key, in encoded form.
func kubeTxns(t testing.TB) (all [][]byte) {
	key := []byte("/registry/pods/a")
	put := func(lease int64) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: []byte("value"), Lease: lease}}}
	}
	del := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}
	for revision, ops := range map[int64][]*pb.RequestOp{0: {put(0)}, 7: {put(-1), get}, math.MaxInt64: {del, get}} {
		compare := &pb.Compare{Target: pb.Compare_MOD, Key: key, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}
		b, err := proto.Marshal(&pb.TxnRequest{Compare: []*pb.Compare{compare}, Success: ops[:1], Failure: ops[1:]})
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, b)
	}
	slices.SortFunc(all, bytes.Compare)
	return all
}

// decodesLikeLibrary reports whether decodeKubeTxn accepts data. The test fails if the result differs from the library's.
func decodesLikeLibrary(t *testing.T, data []byte) bool {
	t.Helper()
	var got, want pb.TxnRequest
	input := bytes.Clone(data)
	accepted := decodeKubeTxn(input, &got)
	clear(input) // gRPC reuses the buffer
	if accepted {
		if err := proto.Unmarshal(data, &want); err != nil {
			t.Fatalf("%x is accepted, but the library says: %v", data, err)
		}
	}
	if !proto.Equal(&got, &want) {
		t.Fatalf("%x is decoded as %v, want %v", data, &got, &want)
	}
	return accepted
}

// decodeKubeTxn must accept Kubernetes write transactions. The test also truncates them and changes each of their bytes.
// decodeKubeTxn must either reject each damaged message, or decode it as the protobuf library does.
func TestDecodeKubeTxn(t *testing.T) {
	for _, txn := range kubeTxns(t) {
		if !decodesLikeLibrary(t, txn) {
			t.Errorf("%x is declined", txn)
		}
		for i := range txn {
			decodesLikeLibrary(t, txn[:i])
			changed := bytes.Clone(txn)
			for b := range 256 {
				changed[i] = byte(b)
				decodesLikeLibrary(t, changed)
			}
		}
	}
}

// If any part of the transaction has an additional field, the decoder must not lose that field.
func TestDecodeKubeTxnWithMoreFields(t *testing.T) {
	unknown := []byte{15 << 3, 1}
	for _, txn := range kubeTxns(t) {
		for part := range 6 {
			r := new(pb.TxnRequest)
			if err := proto.Unmarshal(txn, r); err != nil {
				t.Fatal(err)
			}
			parts := []proto.Message{r, r.Compare[0], r.Success[0], r.Success[0].GetRequestPut()}
			if del := r.Success[0].GetRequestDeleteRange(); del != nil {
				parts[3] = del
			}
			for _, op := range r.Failure {
				parts = append(parts, op, op.GetRequestRange())
			}
			parts[part%len(parts)].ProtoReflect().SetUnknown(unknown)
			data, err := proto.Marshal(r)
			if err != nil {
				t.Fatal(err)
			}
			if decodesLikeLibrary(t, data) {
				t.Errorf("%v is accepted", r)
			}
		}
	}
}

func FuzzDecodeKubeTxn(f *testing.F) {
	for _, txn := range kubeTxns(f) {
		f.Add(txn)
	}
	f.Fuzz(func(t *testing.T, data []byte) { decodesLikeLibrary(t, data) })
}

func TestEncodeKubeTxn(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	number := func() uint64 { return []uint64{0, math.MaxUint64, r.Uint64() >> r.IntN(64)}[r.IntN(3)] }
	header := func() *pb.ResponseHeader {
		return &pb.ResponseHeader{ClusterId: number(), MemberId: number(), Revision: int64(number()), RaftTerm: number()}
	}
	put := func(p *pb.PutResponse) *pb.ResponseOp {
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: p}}
	}
	del := func(d *pb.DeleteRangeResponse) *pb.ResponseOp {
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: d}}
	}
	txn := func(ops ...*pb.ResponseOp) *pb.TxnResponse {
		return &pb.TxnResponse{Header: header(), Succeeded: true, Responses: ops}
	}
	for range 2000 {
		for _, resp := range []*pb.TxnResponse{
			txn(put(&pb.PutResponse{Header: header()})), txn(del(&pb.DeleteRangeResponse{Header: header(), Deleted: int64(number())})),
		} {
			if want, err := proto.Marshal(resp); err != nil || !bytes.Equal(encodeKubeTxn(resp), want) {
				t.Fatalf("%v is encoded as %x, want %x (%v)", resp, encodeKubeTxn(resp), want, err)
			}
		}
	}
	plain := put(&pb.PutResponse{Header: header()})
	for _, resp := range []*pb.TxnResponse{
		nil, txn(), txn(plain, plain), txn(put(&pb.PutResponse{})), txn(&pb.ResponseOp{}),
		{Header: header(), Responses: []*pb.ResponseOp{plain}}, {Succeeded: true, Responses: []*pb.ResponseOp{plain}},
		txn(put(&pb.PutResponse{Header: header(), PrevKv: &mvccpb.KeyValue{}})),
		txn(del(&pb.DeleteRangeResponse{Header: header(), PrevKvs: []*mvccpb.KeyValue{{}}})),
	} {
		if encodeKubeTxn(resp) != nil {
			t.Errorf("%v is not left to the library", resp)
		}
	}
}

// encodeKubeTxn must know every field of these messages, because it does not use reflection. This test fails when a new
// version of etcd's API adds a field.
func TestEncodeKubeTxnKnowsAllFields(t *testing.T) {
	for m, want := range map[proto.Message]int{
		new(pb.TxnResponse): 3, new(pb.ResponseHeader): 4, new(pb.PutResponse): 2, new(pb.DeleteRangeResponse): 3,
	} {
		if got := m.ProtoReflect().Descriptor().Fields().Len(); got != want {
			t.Errorf("%T has %d fields, want %d", m, got, want)
		}
	}
}

// The codec must use decodeKubeTxn and encodeKubeTxn. The codec in this test has no protobuf library to fall back on, so it panics if
// it skips either function.
func TestCodecUsesKubeTxn(t *testing.T) {
	request := mem.BufferSlice{mem.SliceBuffer(kubeTxns(t)[0])}
	put := &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 2}}}
	response := &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 2}, Succeeded: true, Responses: []*pb.ResponseOp{{Response: put}}}
	ours, withoutLibrary := newCodec(), codec{}
	if err := withoutLibrary.Unmarshal(request, new(pb.TxnRequest)); err != nil {
		t.Error(err)
	}
	got, err := withoutLibrary.Marshal(response)
	want, wantErr := ours.CodecV2.Marshal(response)
	if err != nil || wantErr != nil || !bytes.Equal(got.Materialize(), want.Materialize()) {
		t.Errorf("Marshal = %x, %v, want %x, %v", got.Materialize(), err, want.Materialize(), wantErr)
	}
}
