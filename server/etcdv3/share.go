package etcdv3

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file keeps a store with Shared.Share from harming the other stores of its process:
//
//   - Its calls are charged to the share, and are refused while the share is full. The connections charge the calls and their bytes.
//     The code here charges what those do not show.
//   - The quota also holds for alarms, members and quotas, and the number of watches has a limit.
//   - It takes at most half of the slots for passwords and snapshots, and only for as long as it computes.

const (
	// sharedWindow is how much a client may send on a stream before the handler reads. A larger message takes one more round trip.
	sharedWindow = 64 << 10
	// sharedReadBuffer replaces gRPC's 32 KiB for each connection. A host has thousands of idle ones, and TLS has a buffer of its own.
	sharedReadBuffer = 2 << 10
	// sharedHeaders limits the metadata of a call. The longest that clients send is a JWT.
	sharedHeaders = 32 << 10
	// operationBytes is about the memory of one decoded operation or comparison of a transaction, without its keys and values.
	operationBytes = 256
	// These are about the times for visiting a key in the index, and for reading its value.
	keyCost, valueCost = 50 * time.Nanosecond, 500 * time.Nanosecond
)

// sharing returns the options that bound the memory of open calls.
func (s *Server) sharing() []grpc.ServerOption {
	share := s.opts.Share
	if share == nil {
		return nil
	}
	return []grpc.ServerOption{
		grpc.StaticStreamWindowSize(sharedWindow), grpc.MaxHeaderListSize(sharedHeaders), grpc.ReadBufferSize(sharedReadBuffer),
		grpc.NumStreamWorkers(0), // gRPC cannot share a pool of goroutines among servers
		// Unlike an interceptor, this runs before the request is read.
		grpc.InTapHandle(func(ctx context.Context, _ *tap.Info) (context.Context, error) {
			if share.Full() {
				return ctx, s.errFull()
			}
			return ctx, nil
		}),
	}
}

// chargeShare is the step that makes a call wait for its store's part of the processor.
func (s *Server) chargeShare(ctx context.Context, c *unaryCall) (any, error) {
	share, size := s.opts.Share, decodedBytes(ctx, c.req)
	share.Hold(size)
	defer share.Hold(-size)
	share.Work(ctx, s.scanCost(c.req))
	c.began = time.Now()
	return c.next(ctx)
}

func (s *Server) errFull() error {
	return status.Errorf(codes.ResourceExhausted,
		"keelson: the open requests of this store have their %d MiB on this host: send fewer at a time, and close unused streams", s.opts.Share.Room()>>20)
}

// holdAnswer counts an answer before it is built, and returns an error if the store has no room for it. The caller must give the bytes
// back in either case. From then on the budget counts the answer, until the client has read it.
func (s *Server) holdAnswer(bytes int64) error {
	share := s.opts.Share
	if share.Hold(bytes); share.Held()-bytes+s.opts.Answers.Stats().Unasked > share.Room() {
		return s.errFull()
	}
	return nil
}

// decodedBytes estimates by how much a decoded request exceeds its bytes on the wire, which the connection has counted.
func decodedBytes(ctx context.Context, req any) (bytes int64) {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ RecvCompress() string })
	if m, isProto := req.(proto.Message); ok && isProto && stream.RecvCompress() != "" {
		bytes = int64(proto.Size(m))
	}
	r, _ := req.(*pb.TxnRequest)
	return bytes + operations(r)*operationBytes
}

func operations(r *pb.TxnRequest) (n int64) {
	for _, ops := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range ops {
			n += 1 + operations(op.GetRequestTxn())
		}
	}
	return n + int64(len(r.GetCompare()))
}

// scanCost estimates the time that a request spends on ranges of keys.
func (s *Server) scanCost(req any) (cost time.Duration) {
	ix := s.opts.Store.Index()
	count := func(key, end []byte) time.Duration {
		if len(end) == 0 {
			return 0
		}
		return time.Duration(ix.Count(mvcc.NewRange(key, end), ix.Rev))
	}
	switch r := req.(type) {
	case *pb.RangeRequest:
		keys := count(r.GetKey(), r.GetRangeEnd())
		read := keys
		if r.GetCountOnly() {
			read = 0
		} else if r.GetLimit() > 0 && r.SortTarget != pb.RangeRequest_VALUE {
			read = min(keys, time.Duration(r.Limit))
		}
		if r.GetRevision() <= 0 && r != nil && mvcc.DefaultOrder(r) && !mvcc.Filtered(r) {
			keys = read // the index has the count
		}
		return keys*keyCost + read*valueCost
	case *pb.DeleteRangeRequest:
		return count(r.GetKey(), r.GetRangeEnd()) * valueCost
	case *pb.HashRequest, *pb.HashKVRequest:
		return time.Duration(ix.Keys()) * valueCost
	case *pb.TxnRequest:
		if operations(r) > 3*int64(s.opts.TxnLimit()) {
			return time.Duration(operations(r)) * valueCost // counting the keys of so many ranges would itself take long
		}
		for _, c := range r.GetCompare() {
			cost += count(c.GetKey(), c.GetRangeEnd()) * keyCost
		}
		for _, ops := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				cost += s.scanCost(requestOf(op))
			}
		}
	}
	return cost
}

// unwritten counts the large messages of one stream that gRPC has queued, and not yet written.
type unwritten struct {
	share *budget.Share

	mu     sync.Mutex
	bytes  int64
	closed bool
}

// follow counts a message until gRPC frees its last piece. A nil *unwritten does nothing.
func (u *unwritten) follow(m *encoded) {
	if u == nil || m.size <= budget.CallBytes {
		return
	}
	last := &m.pieces[len(m.pieces)-1]
	p := &lastPiece{Buffer: *last, of: u, size: int64(m.size)}
	p.refs.Store(1)
	u.add(p.size)
	*last = p
}

func (u *unwritten) add(bytes int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.closed {
		u.bytes += bytes
		u.share.Sent(bytes)
	}
}

// close gives back what is left. gRPC does not free the messages of a broken connection.
func (u *unwritten) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.share.Sent(-u.bytes)
	u.closed = true
}

type lastPiece struct {
	mem.Buffer
	of   *unwritten
	size int64
	refs atomic.Int32
}

// Ref implements mem.Buffer.
func (p *lastPiece) Ref() { p.refs.Add(1) }

// Free implements mem.Buffer.
func (p *lastPiece) Free() {
	if p.refs.Add(-1) == 0 {
		p.Buffer.Free()
		p.of.add(-p.size)
	}
}

const (
	// unmeasuredPart is the part of the quota that a server writes at most between two measurements. Its estimate lacks the writes of
	// the other servers on the same database.
	unmeasuredPart = 16
	// maxConfinedWatches limits the open watches. A kube-apiserver has one for each resource.
	maxConfinedWatches = 50_000
	tooManyWatches     = "keelson: this store has its 50000 watches on this host: cancel those that are not needed"
	// maxConfinedWatchKeys limits the size of their keys.
	maxConfinedWatchKeys = 16 << 20
	tooLongWatchKeys     = "keelson: the keys of this store's watches have their 16 MiB on this host: cancel those that are not needed"
)

// otherGrowth is the cost of a request that etcd does not count towards the quota.
type otherGrowth int64

// limitOtherGrowth is the step that applies the quota to the requests that add data, and that etcd does not count.
func (s *Server) limitOtherGrowth(ctx context.Context, c *unaryCall) (any, error) {
	if addsOtherData(c.req) {
		if err := s.checkQuota(ctx, otherGrowth(kvOverhead+proto.Size(c.req.(proto.Message)))); err != nil {
			return nil, err
		}
	}
	return c.next(ctx)
}

func addsOtherData(req any) bool {
	switch r := req.(type) {
	case *pb.MemberUpdateRequest, *quotapb.QuotaSetRequest:
		return true
	case *pb.AlarmRequest:
		return r.Action == pb.AlarmRequest_ACTIVATE
	}
	return false
}

// watchRefusal returns why a new watch must be refused, or "".
func (s *Server) watchRefusal(r *pb.WatchCreateRequest) string {
	if s.opts.Share == nil {
		return ""
	}
	switch open := s.opts.Hub.Stats(); {
	case open.Watchers >= maxConfinedWatches:
		return tooManyWatches
	case open.KeyBytes+len(r.Key)+len(r.RangeEnd) > maxConfinedWatchKeys:
		return tooLongWatchKeys
	}
	return ""
}

const (
	// maxFairSnapshots replaces maxSnapshots with Shared.Share.
	maxFairSnapshots = 2
	// maxFairCost is the highest cost of a hash that is checked with Shared.Share, unless Options.BcryptCost is higher. A client may
	// supply the hash of a password itself. At bcrypt's highest cost, checking it takes days, and cannot be interrupted.
	maxFairCost = 12
)

// slots is one server's access to a semaphore that it shares with others. A call first takes one of the server's own places, and only
// then waits for the shared semaphore. Waiters are served in order. So the servers take turns, however many calls each has.
type slots struct{ own, shared chan struct{} }

func halfOf(shared chan struct{}) *slots {
	return &slots{own: make(chan struct{}, max(cap(shared)/2, 1)), shared: shared}
}

// within calls fn while it holds a place in each semaphore. It takes the places in order.
func within(ctx context.Context, fn func(), semaphores ...chan struct{}) error {
	for _, queue := range semaphores {
		select {
		case queue <- struct{}{}:
			defer func() { <-queue }()
		case <-ctx.Done():
			return grpcError(ctx.Err())
		}
	}
	fn()
	return nil
}
