package etcdv3

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// The log line of a slow request equals that of etcd 3.7, except for the header of the Raft entry.
func TestSlowApply(t *testing.T) {
	key, value := []byte("a"), []byte("s3cret")
	put := putOp(&pb.PutRequest{Key: key, Value: value})
	get := rangeOp(&pb.RangeRequest{Key: key})
	compare := []*pb.Compare{{Key: key, Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: value}}}
	for _, c := range []struct {
		req, resp                 any
		err                       error
		prefix, request, response string
	}{
		{req: &pb.RangeRequest{Key: key}, resp: &encoded{size: 24, kvs: 1}, prefix: "read-only range ", request: `key:"a"`, response: "range_response_count:1 size:24"},
		{req: &pb.PutRequest{Key: key, Value: value}, resp: &pb.PutResponse{}, request: `put:<key:"a" value_size:6 >`, response: "size:0"},
		{req: &pb.PutRequest{Key: key, Value: value}, err: errors.New("no"), request: `put:<key:"a" value_size:6 >`},
		{req: &pb.DeleteRangeRequest{Key: key}, resp: &pb.DeleteRangeResponse{Deleted: 1}, request: `delete_range:{key:"a"}`, response: "size:2"},
		{req: &pb.CompactionRequest{Revision: 3}, resp: &pb.CompactionResponse{}, request: "compaction:{revision:3}", response: "size:0"},
		{req: &pb.LeaseGrantRequest{TTL: 60, ID: 0x3fb3}, resp: &pb.LeaseGrantResponse{}, request: "lease_grant:<ttl:60-second id:0000000000003fb3>", response: "size:0"},
		{req: &pb.LeaseRevokeRequest{ID: 0x3fb3}, resp: &pb.LeaseRevokeResponse{}, request: "lease_revoke:<id:0000000000003fb3>", response: "size:0"},
		{
			req: &pb.TxnRequest{Success: []*pb.RequestOp{get}}, resp: &pb.TxnResponse{}, prefix: "read-only txn ",
			request: `compare:<> success:<request_range:{key:"a"}> failure:<>`, response: "responses:<> size:0",
		},
		{
			req: &pb.TxnRequest{Compare: compare, Success: []*pb.RequestOp{put}, Failure: []*pb.RequestOp{get}}, resp: &pb.TxnResponse{},
			request: `txn:<compare:<target:VALUE key:"a" value_size:6 > success:<request_put:<key:"a" value_size:6 >> failure:<request_range:{key:"a"}>>`, response: "responses:<> size:0",
		},
	} {
		var b bytes.Buffer
		s := &Server{opts: Options{Store: emptyStore(t), Logger: slog.New(slog.NewJSONHandler(&b, nil)), WarningUnaryRequestDuration: time.Hour, WarningApplyDuration: 1, Observe: noopObserver{}}}
		_, _ = s.unaryNow(t.Context(), c.req, &grpc.UnaryServerInfo{FullMethod: "/m"}, func(context.Context, any) (any, error) { return c.resp, c.err })
		var line struct {
			Level, Msg, Took, Prefix, Request, Response, Error string
			Expected                                           int64 `json:"expected-duration"`
		}
		_ = json.Unmarshal(b.Bytes(), &line) // ignore the type error for "took", which is a number in this JSON
		// Protobuf's text format randomly uses one space or two.
		request := strings.ReplaceAll(line.Request, "  ", " ")
		if line.Level != "WARN" || line.Msg != "apply request took too long" || line.Expected != 1 || line.Prefix != c.prefix || request != c.request || line.Response != c.response ||
			(c.err != nil) != (line.Error == "no") || strings.Contains(b.String(), "s3cret") {
			t.Errorf("%v:\n got %s\nwant %+v", c.req, b.String(), c)
		}
	}
}

func TestSampler(t *testing.T) {
	var s sampler
	now := time.Unix(1, 0)
	for _, at := range []time.Time{now, now.Add(time.Second)} {
		passed := 0
		for range 1000 {
			if s.next(at) {
				passed++
			}
		}
		if passed != 109 {
			t.Errorf("%d of 1000 lines are let through", passed)
		}
	}
}
