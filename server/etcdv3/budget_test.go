package etcdv3

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// The list has listKeys values of listValue bytes. The budget has room for four lists, and one connection for two.
const (
	listKeys   = 40
	listValue  = 50_000
	listBytes  = listKeys * listValue
	testBudget = 9 << 20
)

var (
	list      = &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
	listOp    = &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: list}}
	writeOp   = &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("other")}}}
	deleteAll = &pb.DeleteRangeRequest{Key: list.Key, RangeEnd: list.RangeEnd, PrevKv: true}
)

// largeCalls has each kind of call with a large answer.
var largeCalls = map[string]struct {
	method  string
	request proto.Message
}{
	"range":    {pb.KV_Range_FullMethodName, list},
	"stream":   {pb.KV_RangeStream_FullMethodName, list},
	"sorted":   {pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: list.Key, RangeEnd: list.RangeEnd, SortTarget: pb.RangeRequest_VALUE}},
	"read txn": {pb.KV_Txn_FullMethodName, &pb.TxnRequest{Success: []*pb.RequestOp{listOp}}},
	"txn":      {pb.KV_Txn_FullMethodName, &pb.TxnRequest{Success: []*pb.RequestOp{writeOp, listOp}}},
	"delete":   {pb.KV_DeleteRange_FullMethodName, deleteAll},
}

// budgeted is a gRPC server with a budget, on a clock of package synctest.
type budgeted struct {
	*testing.T
	api      *Server
	grpc     *grpc.Server
	store    *sqllog.Store
	budget   *budget.Budget
	listener *bufconn.Listener
}

func withBudget(t *testing.T, name string, test func(*budgeted)) {
	t.Run(name, func(t *testing.T) {
		simtime.Test(t, func(t *testing.T) {
			logger := slog.New(slog.DiscardHandler)
			b := &budgeted{T: t, store: emptyStore(t), listener: bufconn.Listen(32 << 10)}
			b.budget = budget.New(budget.Options{Bytes: testBudget, Logger: logger})
			go b.store.Run(t.Context())
			b.api = New(Options{
				Store: b.store, Answers: b.budget, Logger: logger, MaxTxnOps: 128, MaxRequestBytes: 1 << 20, WarningUnaryRequestDuration: time.Hour,
			})
			b.grpc = b.api.Register(grpc.Creds(b.budget.Credentials(insecure.NewCredentials())), grpc.NumStreamWorkers(0))
			go b.grpc.Serve(b.listener)
			t.Cleanup(b.grpc.Stop)
			b.fill("k", listKeys)
			test(b)
		})
	})
}

func (b *budgeted) commit(request any) {
	b.Helper()
	if _, err := b.store.Do(b.Context(), request, 0); err != nil {
		b.Fatal(err)
	}
}

func (b *budgeted) fill(prefix string, keys int) {
	value := make([]byte, listValue)
	for i := range keys {
		b.commit(&pb.PutRequest{Key: fmt.Appendf(nil, "%s%03d", prefix, i), Value: value})
	}
}

// slowConn pauses before each read.
type slowConn struct {
	net.Conn
	ctx   context.Context
	pause func() time.Duration
}

func (c slowConn) Read(p []byte) (int, error) {
	select {
	case <-time.After(c.pause()):
	case <-c.ctx.Done():
	}
	return c.Conn.Read(p)
}

func (b *budgeted) dial() *grpc.ClientConn { return b.dialSlow(func() time.Duration { return 0 }) }

func (b *budgeted) dialSlow(pause func() time.Duration) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///server", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(1<<30),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			c, err := b.listener.DialContext(ctx)
			return slowConn{c, b.Context(), pause}, err
		}))
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { conn.Close() })
	return conn
}

// begin sends a request, reads nothing, and waits until the server has done all it can.
func (b *budgeted) begin(ctx context.Context, conn *grpc.ClientConn, method string, request any, opts ...grpc.CallOption) grpc.ClientStream {
	b.Helper()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method, opts...)
	if err == nil {
		err = stream.SendMsg(request)
	}
	if err != nil {
		b.Fatal(err)
	}
	synctest.Wait()
	return stream
}

// occupy fills the budget with unread lists, until free is called.
func (b *budgeted) occupy() (free func()) {
	ctx, cancel := context.WithCancel(b.Context())
	for range 4 {
		b.begin(ctx, b.dial(), pb.KV_Range_FullMethodName, list)
	}
	return cancel
}

// drain reads a call's answers, and returns their size.
func drain(stream grpc.ClientStream) (size int, err error) {
	for {
		var m pb.AuthEnableRequest // it has no fields, so it keeps those of any message as unknown ones
		if err := stream.RecvMsg(&m); err == io.EOF {
			return size, nil
		} else if err != nil {
			return size, err
		}
		size += proto.Size(&m)
	}
}

func (b *budgeted) readList(stream grpc.ClientStream) {
	b.Helper()
	if size, err := drain(stream); err != nil || size < listBytes {
		b.Errorf("the answer has %d bytes, and ends with %v", size, err)
	}
}

func (b *budgeted) stats() budget.Stats {
	synctest.Wait()
	return b.budget.Stats()
}

func (b *budgeted) expectEmpty(cutOffs uint64) {
	b.Helper()
	if s := b.stats(); s.Used != 0 || s.Waiting != 0 || s.CutOffs != cutOffs {
		b.Errorf("the budget is %+v; want it empty, with %d cut-offs", s, cutOffs)
	}
}

func TestLargeCallsWaitForRoom(t *testing.T) {
	for name, call := range largeCalls {
		withBudget(t, name, func(b *budgeted) {
			free, rev := b.occupy(), b.store.Index().Rev
			ctx, cancel := context.WithTimeout(b.Context(), time.Second)
			defer cancel()
			if _, err := drain(b.begin(ctx, b.dial(), call.method, call.request)); status.Code(err) != codes.DeadlineExceeded {
				b.Errorf("a call that waits beyond its deadline ends with %v", err)
			}
			synctest.Wait()
			stream := b.begin(b.Context(), b.dial(), call.method, call.request)
			if s := b.stats(); s.Waiting != 1 || s.Waits != 2 || s.Used > testBudget || b.store.Index().Rev != rev {
				b.Errorf("the budget is %+v, and the revision has gone from %d to %d", s, rev, b.store.Index().Rev)
			}
			free()
			b.readList(stream)
			b.expectEmpty(0)
		})
	}
}

// The room of an unread answer outlasts its handler, and is freed however the call ends.
func TestRoomIsFreed(t *testing.T) {
	type call struct {
		conn   *grpc.ClientConn
		stream grpc.ClientStream
		cancel func()
	}
	for end, do := range map[string]func(*budgeted, call){
		"read":     func(b *budgeted, c call) { b.readList(c.stream) },
		"cancel":   func(_ *budgeted, c call) { c.cancel() },
		"deadline": func(*budgeted, call) { time.Sleep(6 * time.Second) },
		"close":    func(_ *budgeted, c call) { c.conn.Close() },
		"stop":     func(b *budgeted, _ call) { b.grpc.Stop() },
	} {
		for name, large := range largeCalls {
			withBudget(t, end+"/"+name, func(b *budgeted) {
				ctx, cancel := context.WithTimeout(b.Context(), 5*time.Second)
				defer cancel()
				conn := b.dial()
				stream := b.begin(ctx, conn, large.method, large.request)
				if s := b.stats(); s.Used < listBytes {
					b.Errorf("an unread answer takes %d bytes", s.Used)
				}
				do(b, call{conn, stream, cancel})
				b.expectEmpty(0)
			})
		}
	}
	withBudget(t, "error", func(b *budgeted) {
		free := b.occupy()
		stream := b.begin(b.Context(), b.dial(), pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: list.Key, RangeEnd: list.RangeEnd, Revision: 999})
		free()
		if _, err := drain(stream); status.Code(err) != codes.OutOfRange {
			b.Errorf("a list of the future ends with %v", err)
		}
		b.expectEmpty(0)
	})
	withBudget(t, "gzip", func(b *budgeted) {
		stream := b.begin(b.Context(), b.dial(), pb.KV_Range_FullMethodName, list, grpc.UseCompressor("gzip"))
		if s := b.stats(); s.Used < listBytes {
			b.Errorf("an unread answer takes %d bytes", s.Used)
		}
		b.readList(stream)
		b.expectEmpty(0)
	})
}

func TestSmallCallsNeverWait(t *testing.T) {
	withBudget(t, "full", func(b *budgeted) {
		b.commit(&pb.PutRequest{Key: []byte("big"), Value: make([]byte, largeAnswer+1)})
		b.occupy()
		conn := b.dial()
		b.begin(b.Context(), conn, pb.KV_Range_FullMethodName, list)
		for _, r := range []*pb.RangeRequest{
			{Key: []byte("big")},
			{Key: list.Key, RangeEnd: list.RangeEnd, Limit: 10},
			{Key: list.Key, RangeEnd: list.RangeEnd, Limit: 1, SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_DESCEND},
			{Key: list.Key, RangeEnd: list.RangeEnd, Limit: 1, SortTarget: pb.RangeRequest_VALUE}, // without an order, the limit comes first
			{Key: list.Key, RangeEnd: list.RangeEnd, MinModRevision: listKeys},
			{Key: list.Key, RangeEnd: list.RangeEnd, KeysOnly: true},
			{Key: list.Key, RangeEnd: list.RangeEnd, CountOnly: true},
		} {
			if _, err := pb.NewKVClient(conn).Range(b.Context(), r); err != nil || b.stats().Waits != 1 {
				b.Errorf("%v: %v, %+v", r, err, b.stats())
			}
		}
		if _, err := pb.NewKVClient(conn).DeleteRange(b.Context(), &pb.DeleteRangeRequest{Key: list.Key, RangeEnd: list.RangeEnd}); err != nil || b.stats().Waits != 1 {
			b.Errorf("a delete without prev_kv: %v, %+v", err, b.stats())
		}
	})
}

func TestMalformedTxnDoesNotWait(t *testing.T) {
	withBudget(t, "too many operations", func(b *budgeted) {
		b.occupy()
		_, err := pb.NewKVClient(b.dial()).Txn(b.Context(), &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{listOp}, 129)})
		if s := b.stats(); status.Code(err) != codes.InvalidArgument || s.Waits != 0 || s.CutOffs != 0 {
			b.Errorf("the call ends with %v, and the budget is %+v", err, s)
		}
	})
}

// A range at an old revision visits the keys that did not exist then. An estimate must not do that without bound.
func TestEstimateOfEmptyPastIsBounded(t *testing.T) {
	withBudget(t, "txn", func(b *budgeted) {
		past := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: list.Key, RangeEnd: list.RangeEnd, Revision: 1}}}
		for ranges, reachesList := range map[int]bool{128: true, maxEstimateKeys/listKeys + 1: false} {
			e := estimator{ix: b.store.Index()}
			size := e.of(&pb.TxnRequest{Success: append(slices.Repeat([]*pb.RequestOp{past}, ranges), listOp)})
			if (size > 0) != reachesList {
				b.Errorf("after %d ranges, a list is estimated at %d bytes", ranges, size)
			}
		}
	})
}

func TestSmallCallsAllocateNothingForTheBudget(t *testing.T) {
	s := New(Options{Store: emptyStore(t), Answers: budget.New(budget.Options{Bytes: 1})})
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}
	ctx, req, resp := t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{writeOp}, Failure: []*pb.RequestOp{get}}, new(pb.TxnResponse)
	c := &unaryCall{req: req, rest: []step{s.keepInBudget, s.waitForRoom}, handler: func(context.Context, any) (any, error) { return resp, nil }}
	allocations := testing.AllocsPerRun(100, func() { _, _ = c.next(ctx) })
	if allocations != 0 {
		t.Errorf("%v allocations", allocations)
	}
}

func TestStalledClientIsCutOff(t *testing.T) {
	withBudget(t, "others wait", func(b *budgeted) {
		b.occupy()
		began := time.Now()
		b.readList(b.begin(b.Context(), b.dial(), pb.KV_Range_FullMethodName, list))
		if waited := time.Since(began); waited < 10*time.Second || waited > 11*time.Second || b.stats().CutOffs == 0 {
			b.Errorf("the list has waited %v, and the budget is %+v", waited, b.stats())
		}
	})
	withBudget(t, "socket", func(b *budgeted) {
		var pause atomic.Int64
		conn := b.dialSlow(func() time.Duration { return time.Duration(pause.Load()) })
		b.readList(b.begin(b.Context(), conn, pb.KV_Range_FullMethodName, list))
		pause.Store(int64(time.Hour))
		ctx, cancel := context.WithCancel(b.Context())
		b.begin(ctx, conn, pb.KV_Range_FullMethodName, list)
		cancel() // gRPC's writer is blocked, so it cannot drop the answer
		if s := b.stats(); s.Used == 0 {
			b.Error("the room is free while gRPC still has the answer")
		}
		time.Sleep(62 * time.Second)
		b.expectEmpty(1)
	})
	for name, call := range largeCalls {
		withBudget(t, "alone/"+name, func(b *budgeted) {
			stream := b.begin(b.Context(), b.dial(), call.method, call.request)
			if time.Sleep(59 * time.Second); b.stats().CutOffs != 0 {
				b.Error("the client is cut off early")
			}
			time.Sleep(3 * time.Second)
			b.expectEmpty(1)
			if _, err := drain(stream); status.Code(err) != codes.Unavailable {
				b.Errorf("the call ends with %v", err)
			}
		})
	}
}

func TestSlowClientIsServed(t *testing.T) {
	for name, call := range largeCalls {
		withBudget(t, name, func(b *budgeted) {
			b.fill("m", testBudget/listValue-1)
			slow := b.begin(b.Context(), b.dialSlow(func() time.Duration { return 2 * time.Second }), call.method, call.request)
			// This answer needs nearly the whole budget, and so waits for all of the slow one.
			huge := b.begin(b.Context(), b.dial(), pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("m"), RangeEnd: []byte("n")})
			waiting, began := b.stats().Waiting, time.Now()
			var wg sync.WaitGroup
			wg.Go(func() { b.readList(huge) })
			b.readList(slow)
			wg.Wait()
			if took := time.Since(began); waiting != 1 || took < time.Minute {
				b.Errorf("the test is too mild: %d calls have waited, for %v", waiting, took)
			}
			b.expectEmpty(0)
		})
	}
}

// kube-apiserver starts with many lists on one connection, and reads each in a goroutine of its own.
func TestManyListsOnOneConnection(t *testing.T) {
	withBudget(t, "start", func(b *budgeted) {
		conn, began := b.dial(), time.Now()
		var streams []grpc.ClientStream
		for i := range 30 {
			streams = append(streams, b.begin(b.Context(), conn, []string{pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName}[i%2], list))
		}
		if s := b.stats(); s.Used > testBudget/2 {
			b.Errorf("one connection takes %d bytes", s.Used)
		}
		b.readList(b.begin(b.Context(), b.dial(), pb.KV_Range_FullMethodName, list))
		var wg sync.WaitGroup
		for _, stream := range streams {
			wg.Go(func() { b.readList(stream) })
		}
		wg.Wait()
		if took := time.Since(began); took > 0 {
			b.Errorf("all were blocked for %v", took)
		}
		b.expectEmpty(0)
	})
}

func TestCompactionDuringTheWait(t *testing.T) {
	for _, method := range []string{pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName} {
		for revision, most := range map[int64]time.Duration{0: time.Second, listKeys + 1: 6 * time.Second} {
			withBudget(t, fmt.Sprint(method, revision), func(b *budgeted) {
				free := b.occupy()
				stream := b.begin(b.Context(), b.dial(), method, &pb.RangeRequest{Key: list.Key, RangeEnd: list.RangeEnd, Revision: revision})
				var wg sync.WaitGroup
				wg.Go(func() { b.readList(stream) })
				b.fill("k", listKeys)
				b.commit(&pb.CompactionRequest{Revision: b.store.Index().Rev})
				began := time.Now()
				n, err := b.store.Prune(b.Context(), func(context.Context) error { return nil })
				if took := time.Since(began); err != nil || n < listKeys || took > most {
					b.Errorf("Prune = %d, %v, after %v", n, err, took)
				}
				free()
				wg.Wait()
				b.expectEmpty(0)
			})
		}
	}
}
