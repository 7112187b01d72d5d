package quota

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// limited is a server whose store has one quota.
type limited struct {
	Guard
	ix *mvcc.Index
}

func newLimited(q mvcc.Quota) *limited {
	b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{&q})
	return &limited{ix: b.Index(drivers.End{})}
}

// putOf returns a put whose key and value have size bytes together.
func putOf(key string, size int) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: make([]byte, size-len(key))}
}

func (l *limited) put(ctx context.Context, key string, size int) (waited time.Duration, _ error) {
	start := time.Now()
	err := l.Wait(ctx, ChargeOf(l.ix, putOf(key, size)), func() int { return size })
	return time.Since(start), err
}

func TestRate(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := newLimited(mvcc.Quota{Prefix: "/", Each: true, WriteRate: 1000})
		for i, c := range []struct {
			key     string
			size    int
			wait    time.Duration
			refused bool
		}{
			{"/a/k", 1000, 0, false},
			{"/a/k", 500, 0, false},
			{"/a/k", 6000, 500 * time.Millisecond, false}, // larger than a second's worth
			{"/b/k", 1000, 0, false},
			{"other", 9000, 0, false},
			{"/a/k", 100, maxWait, true},
			{"/a/k", 100, maxWait, true},
			{"/a/k", 100, maxWait, false}, // the refused puts have used none of the rate
			{"/a/k", 100, 100 * time.Millisecond, false},
		} {
			wait, err := l.put(t.Context(), c.key, c.size)
			if wait != c.wait || (err != nil) != c.refused || c.refused && (status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), `"/a/"`)) {
				t.Fatalf("put %d: waited %v with error %v, want %+v", i, wait, err, c)
			}
		}
		if got := l.writeRate.Load(); got != 2 {
			t.Errorf("counted %d refusals, want 2", got)
		}
	})
}

func TestRateRefundsCanceledPut(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := newLimited(mvcc.Quota{WriteRate: 1000})
		_, _ = l.put(t.Context(), "k", 2000)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second/2)
		defer cancel()
		if _, err := l.put(ctx, "k", 9000); status.Code(err) != codes.DeadlineExceeded {
			t.Fatalf("got %v", err)
		}
		if wait, err := l.put(t.Context(), "k", 100); wait != time.Second/2 || err != nil {
			t.Errorf("the next put waited %v, with error %v", wait, err)
		}
	})
}

func TestRateBoundsWaitingBytes(t *testing.T) {
	for children, want := range map[int]int64{1: maxScopeWaiting, 20: maxWaiting / 2} {
		simtime.Test(t, func(t *testing.T) {
			l := newLimited(mvcc.Quota{Prefix: "/", Each: true, WriteRate: 10})
			var wg sync.WaitGroup
			var waiting atomic.Int64
			for i := range 200 {
				wg.Go(func() {
					waiting.Add(1 << 20)
					_ = l.Wait(t.Context(), ChargeOf(l.ix, putOf(fmt.Sprint("/", i%children, "/k"), 1000)), func() int { return 1<<20 - callOverhead })
					waiting.Add(-1 << 20)
				})
			}
			synctest.Wait()
			if got := waiting.Load(); got != want {
				t.Errorf("%d children: %d bytes wait, want %d", children, got, want)
			}
			_, _ = l.put(t.Context(), "/calm/k", 15)
			if wait, err := l.put(t.Context(), "/calm/k", 15); wait != time.Second/2 || err != nil {
				t.Errorf("another child waited %v, with error %v", wait, err)
			}
			if wg.Wait(); l.rates.waiting != 0 {
				t.Errorf("%d bytes are left", l.rates.waiting)
			}
		})
	}
}

func TestRateBoundsBuckets(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := newLimited(mvcc.Quota{Prefix: "/", Each: true, WriteRate: 1e6})
		for i := range maxBuckets + 100 {
			_, _ = l.put(t.Context(), fmt.Sprint("/", i, "/k"), 20)
		}
		if got := len(l.rates.buckets); got != maxBuckets+1 {
			t.Errorf("got %d buckets", got)
		}
		time.Sleep(time.Second)
		if _, _ = l.put(t.Context(), "/a/k", 20); len(l.rates.buckets) != 1 {
			t.Errorf("got %d buckets after a pause", len(l.rates.buckets))
		}
	})
}

func TestChargeOfTransaction(t *testing.T) {
	put := func(key string, size int) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: putOf(key, size)}}
	}
	nested := &pb.TxnRequest{Success: []*pb.RequestOp{put("/a/2", 20)}, Failure: []*pb.RequestOp{put("/a/2", 30)}}
	got := map[string]int64{}
	for _, c := range ChargeOf(newLimited(mvcc.Quota{Each: true, WriteRate: 1}).ix, &pb.TxnRequest{
		Success: []*pb.RequestOp{put("/a/1", 10), {Request: &pb.RequestOp_RequestTxn{RequestTxn: nested}}, put("compact_rev_key", 20)},
		Failure: []*pb.RequestOp{put("/a/1", 35), put("/b/1", 7)},
	}) {
		got[c.scope] = c.bytes
	}
	if want := "map[/a/:40 /b/:7]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

// Each lane has the rate to itself. Each put uses up its lane for an hour.
func TestLanes(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := newLimited(mvcc.Quota{Prefix: "/", Each: true, WriteRate: 1})
		for _, c := range []struct {
			key, value string
			passes     bool
		}{
			{"/red/configmaps/shop/a", `{"kind":"ConfigMap"}`, true},
			{"/red/pods/shop/a", `{"kind":"Pod"}`, false},
			{"/red/leases/kube-system/a", "no object", false},
			{"/red/pods/shop/a", `{"metadata":{"deletionTimestamp":"now"}}`, true},
			{"/red/clusterroles/system:new", "k8s:enc:", true},
			{"/red/leases/kube-system/kube-scheduler", `{"kind":"Lease"}`, true},
			{"/red/leases/shop/a", `{"kind":"Lease"}`, false},
		} {
			put := putOf(c.key, 3600)
			copy(put.Value, c.value)
			if err := l.Wait(t.Context(), ChargeOf(l.ix, put), func() int { return 3600 }); (err == nil) != c.passes {
				t.Errorf("%s %s: got %v, want passes = %v", c.key, c.value, err, c.passes)
			}
		}
	})
}
