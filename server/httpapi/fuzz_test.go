package httpapi

import (
	"bytes"
	"errors"
	"testing"
	"testing/iotest"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// FuzzDecoder compares the gateway's decoder with the library's, which etcd uses. Only the limit may make a difference.
func FuzzDecoder(f *testing.F) {
	f.Add([]byte(`{"compare":[{"target":"MOD","key":"YQ==","mod_revision":"7"}],"success":[{"requestPut":{"key":"YQ==","lease":1}}]} {"unknown":null}`), uint16(200))
	f.Add([]byte("{}\n{\"failure\":[{\"request_txn\":{}}]}"), uint16(10))
	library := runtime.JSONPb{UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true}}
	f.Fuzz(func(t *testing.T, body []byte, limit uint16) {
		m := &marshaler{JSONPb: library, max: int64(limit), maxElements: 1 << 20, decoding: make(chan struct{}, 1)}
		source := bytes.NewReader(body)
		ours, theirs := m.NewDecoder(iotest.HalfReader(source)), library.NewDecoder(bytes.NewReader(body))
		for {
			got, want, unread := new(pb.TxnRequest), new(pb.TxnRequest), source.Len()
			err, wantErr := ours.Decode(got), theirs.Decode(want)
			switch read := unread - source.Len(); {
			case read > int(limit):
				t.Fatalf("%d bytes were read for one message, with a limit of %d", read, limit)
			case errors.Is(err, rpctypes.ErrRequestTooLarge) && read == int(limit), err != nil && wantErr != nil:
				return
			case err != nil || wantErr != nil || !proto.Equal(got, want):
				t.Fatalf("got %v and error %v, want %v and error %v", got, err, want, wantErr)
			}
		}
	})
}
