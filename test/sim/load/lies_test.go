package load

import (
	"errors"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/kit/bubble"
)

type sender = func(proto.Message) error

// onReply edits the successful replies to one type of request.
func onReply[Q, R proto.Message](edit func(Q, R)) grpc.DialOption {
	return onCall(func(request Q, reply R, send sender) error {
		err := send(request)
		if err == nil {
			edit(request, reply)
		}
		return err
	})
}

// onEvents edits the watch responses that have events.
func onEvents(edit func(*pb.WatchResponse)) grpc.DialOption {
	return onStream(func(r *pb.WatchResponse) bool {
		if len(r.Events) > 0 {
			edit(r)
		}
		return true
	})
}

// grantFor gives each lease another TTL than its client is told.
func grantFor(ttl int64) grpc.DialOption {
	return onCall(func(q *pb.LeaseGrantRequest, r *pb.LeaseGrantResponse, send sender) error {
		err := send(&pb.LeaseGrantRequest{ID: q.ID, TTL: ttl})
		r.TTL = q.TTL
		return err
	})
}

var lies = []struct {
	name, promise string
	lie           grpc.DialOption
}{
	{"stale read", Linearizable, onCall(func(q *pb.RangeRequest, r *pb.RangeResponse, send sender) error {
		if err := send(q); err != nil || q.Revision != 0 || r.Header.Revision == 1 {
			return err
		}
		q.Revision = r.Header.Revision - 1
		err := send(q)
		r.Header.Revision = q.Revision
		return err
	})},
	{"flipped bit", Linearizable, onReply(func(_ *pb.RangeRequest, r *pb.RangeResponse) {
		for _, kv := range r.Kvs {
			if len(kv.Value) > 0 {
				kv.Value[0] ^= 1
			}
		}
	})},
	{"wrong branch", Linearizable, onReply(func(_ *pb.TxnRequest, r *pb.TxnResponse) { r.Succeeded = !r.Succeeded })},
	{"other cluster", OneCluster, onReply(func(_ *pb.PutRequest, r *pb.PutResponse) { r.Header.ClusterId++ })},
	{"doubled write", Linearizable, onCall(func(q *pb.PutRequest, _ *pb.PutResponse, send sender) error {
		return errors.Join(send(q), send(q), rpctypes.ErrGRPCTimeout)
	})},
	{"vanished key", Linearizable, onCall(func(q *pb.PutRequest, _ *pb.PutResponse, send sender) error {
		return errors.Join(send(q), send(&pb.DeleteRangeRequest{Key: q.Key}))
	})},
	{"lost write", Linearizable, onCall(func(q *pb.PutRequest, _ *pb.PutResponse, send sender) error {
		q.Key = []byte("/elsewhere")
		return send(q)
	})},
	{"refused but done", Linearizable, onCall(func(q *pb.PutRequest, _ *pb.PutResponse, send sender) error {
		_ = send(q)
		return rpctypes.ErrGRPCNoSpace
	})},
	{"damage", Linearizable, onCall(func(q *pb.RangeRequest, _ *pb.RangeResponse, send sender) error {
		if err := send(q); err != nil || len(q.RangeEnd) > 0 {
			return err
		}
		return status.Error(codes.DataLoss, "damaged")
	})},
	{"no service", Progress, onCall(func(*pb.LeaseGrantRequest, *pb.LeaseGrantResponse, sender) error {
		return rpctypes.ErrGRPCTimeout
	})},
	{"lost compaction", Linearizable, onCall(func(q *pb.CompactionRequest, _ *pb.CompactionResponse, send sender) error {
		q.Revision /= 2
		return send(q)
	})},
	{"dropped event", Watches, onEvents(func(r *pb.WatchResponse) {
		if r.WatchId > 1 {
			r.Events = r.Events[len(r.Events)-1:]
		}
	})},
	{"repeated event", Watches, onEvents(func(r *pb.WatchResponse) {
		if r.WatchId > 1 {
			r.Events = slices.Repeat(r.Events, 2)
		}
	})},
	{"wrong prev_kv", Watches, onEvents(func(r *pb.WatchResponse) {
		if r.Events[0].PrevKv != nil {
			r.Events[0].PrevKv = r.Events[0].Kv
		}
	})},
	{"no prev_kv", Watches, onEvents(func(r *pb.WatchResponse) { r.Events[0].PrevKv = nil })},
	{"early progress", Watches, onEvents(func(r *pb.WatchResponse) {
		if r.WatchId > 1 {
			r.Events = nil
		}
	})},
	{"progress for a watcher that wants none", Watches, onStream(func(r *pb.WatchResponse) bool {
		if r.WatchId == -1 {
			r.WatchId = 1
		}
		return true
	})},
	{"stuck watcher", Watches, onStream(func(r *pb.WatchResponse) bool { return r.WatchId == 1 || r.Created })},
	{"early expiry", Leases, grantFor(2)},
	{"no expiry", Leases, grantFor(1000)},
	{"renewal after the end", Leases, onStream(func(r *pb.LeaseKeepAliveResponse) bool {
		r.TTL = max(r.TTL, 1)
		return true
	})},
	{"unknown to TimeToLive", Leases, onReply(func(_ *pb.LeaseTimeToLiveRequest, r *pb.LeaseTimeToLiveResponse) { r.GrantedTTL = 0 })},
	{"stolen lock", Leases, onCall(func(q *v3lockpb.LockRequest, r *v3lockpb.LockResponse, send sender) error {
		if err := send(q); err != nil {
			return err
		}
		return send(&pb.DeleteRangeRequest{Key: r.Key})
	})},
	{"two holders", Locks, onReply(func(_ *v3lockpb.LockRequest, r *v3lockpb.LockResponse) { r.Header.Revision-- })},
}

func TestLies(t *testing.T) {
	for _, test := range lies {
		bubble.Run(t, test.name, func(t *testing.T) {
			c := startCluster(t, 1, test.lie)
			// Only Finish finds some lies, and an era may have no request that shows a lie. So there are many short eras.
			for len(c.broken) == 0 && c.opts.Seed < 100 {
				e := c.begin()
				hurry(e, 20*time.Second)
				_ = e.Probe(t.Context(), 0) // some lies fail it
				e.Finish(t.Context(), c.serving)
			}
			if c.broken[test.promise] == nil {
				t.Fatalf("broken promises: %v; want %q", c.broken, test.promise)
			}
			t.Logf("in era %d: %v", c.opts.Seed, c.broken[test.promise])
		})
	}
}
