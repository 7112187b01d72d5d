package etcdv3

import (
	"bytes"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// FuzzEncodeKubeTxn compares encodeKubeTxn with the protobuf library, for any response that a leader may forward.
func FuzzEncodeKubeTxn(f *testing.F) {
	header := &pb.ResponseHeader{ClusterId: 1 << 63, MemberId: 2, Revision: 300, RaftTerm: 4}
	for _, op := range []*pb.ResponseOp{
		{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: header}}},
		{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: &pb.DeleteRangeResponse{Header: header, Deleted: 1}}},
	} {
		data, err := proto.Marshal(&pb.TxnResponse{Header: header, Succeeded: true, Responses: []*pb.ResponseOp{op}})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		r := new(pb.TxnResponse)
		if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(data, r) != nil {
			return
		}
		want, err := proto.Marshal(r)
		if got := encodeKubeTxn(r); got != nil && (err != nil || !bytes.Equal(got, want)) {
			t.Errorf("%v is encoded as %x, want %x and error %v", r, got, want, err)
		}
	})
}
