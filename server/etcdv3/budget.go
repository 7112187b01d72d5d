package etcdv3

import (
	"cmp"
	"context"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The budget for answers
//
// A call with a large answer waits for room in Shared.Answers before it does anything else. So a write waits before it is committed
// or forwarded, and never afterwards. The size is an estimate from this server's index. If the answer turns out larger, it overdraws
// the budget.
//
// The leader does not let a forwarded call wait: the follower has room for the answer, and reads it at once. The leader would not even
// learn that the client has given up, and could commit the write much later.

// largeAnswer is the size above which an answer needs room.
const largeAnswer = 1 << 20

// forwardedKey marks the context of a call that another member has forwarded.
type forwardedKey struct{}

// claim is a call's place in the budget. The zero value belongs to a call with a small answer.
type claim struct {
	room *budget.Room
	// These fields are set if the call must wait for the room.
	wait   *sqllog.Postponement
	caller *mvcc.Caller
	// unasked is the size of an answer that needs no room, but counts against Shared.Share.
	unasked int64
}

// newEstimator returns an estimator for a call, or nil if the call needs none, or is going to be refused.
func (s *Server) newEstimator(ctx context.Context, req any) *estimator {
	if keys := keysRead(req); s.opts.Answers == nil || keys == 0 || keys <= fewKeys && s.opts.Share == nil {
		return nil
	}
	if r, ok := req.(*pb.TxnRequest); ok && checkTxn(r, s.opts.TxnLimit()) != nil {
		return nil
	}
	e := &estimator{ix: s.opts.Store.Index()}
	if e.ix.AuthEnabled() {
		var err error
		if e.caller, e.ix, err = s.caller(ctx); err != nil {
			return nil
		}
	}
	return e
}

// claimFor asks for the room that the answer to a unary call needs. The caller must call done.
func (s *Server) claimFor(ctx context.Context, req any) claim {
	e := s.newEstimator(ctx, req)
	if e == nil {
		return claim{}
	}
	size := e.of(req)
	if s.opts.Share != nil && size > budget.CallBytes && (size <= largeAnswer || keysRead(req) <= fewKeys) {
		return claim{unasked: size}
	}
	return s.claimSize(ctx, e, size)
}

// claimForStream is like claimFor. A stream needs room for two chunks: gRPC writes one while the handler waits to send the next.
func (s *Server) claimForStream(ctx context.Context, r *pb.RangeRequest) claim {
	e := s.newEstimator(ctx, r)
	if e == nil || keysRead(r) <= fewKeys {
		return claim{}
	}
	// A chunk has up to twice the size that is aimed at. The first one has ten keys, whatever their size.
	e.enough = 2 * 2 * int64(s.opts.RequestLimit())
	size := e.of(r)
	if size >= e.enough {
		size = max(e.enough, 2*10*e.largest)
	}
	return s.claimSize(ctx, e, size)
}

func (s *Server) claimSize(ctx context.Context, e *estimator, size int64) claim {
	if size <= largeAnswer {
		return claim{}
	}
	client := s.opts.Answers.ClientOf(ctx)
	switch {
	case client == nil:
		return claim{}
	case ctx.Value(forwardedKey{}) != nil:
		return claim{room: client.Take(size)}
	}
	room := client.Ask(size)
	select {
	case <-room.Ready():
		return claim{room: room}
	default:
		return claim{room: room, wait: &sqllog.Postponement{Revision: e.revision, Ready: room.Ready()}, caller: e.caller}
	}
}

func (c claim) done() {
	if c.room != nil {
		c.room.Done()
	}
}

// whenReady calls answer once the claim's room is ready.
func (s *Server) whenReady(ctx context.Context, c claim, req any, answer func(context.Context) error) error {
	if c.wait == nil {
		return answer(ctx)
	}
	if r, ok := req.(*pb.RangeRequest); ok {
		c.wait.Serializable = r.Serializable
		return s.postpone(ctx, c, answer)
	}
	if r, ok := req.(*pb.TxnRequest); ok && mvcc.ReadOnly(r) {
		c.wait.Serializable = mvcc.Serializable(r)
		return s.postpone(ctx, c, answer)
	}
	select {
	case <-c.room.Ready():
		return answer(ctx)
	case <-ctx.Done():
		return grpcError(ctx.Err())
	}
}

// postpone is whenReady for a read.
func (s *Server) postpone(ctx context.Context, c claim, answer func(context.Context) error) error {
	if c.caller != nil {
		ctx = sqllog.WithCaller(ctx, c.caller) // the login was valid when the call came, and may expire during the wait
	}
	var answered error
	err := s.opts.Store.Postpone(ctx, *c.wait, func(ctx context.Context) error {
		c.room.Force() // the store may have ended the wait
		answered = answer(ctx)
		return nil
	})
	return cmp.Or(grpcError(err), answered)
}

// waitForRoom is the step that holds a call back until its answer fits into the budget.
func (s *Server) waitForRoom(ctx context.Context, c *unaryCall) (resp any, err error) {
	c.claim = s.claimFor(ctx, c.req)
	if c.claim.unasked > 0 {
		if err := s.holdAnswer(c.claim.unasked); err != nil {
			return nil, err
		}
	}
	err = s.whenReady(ctx, c.claim, c.req, func(ctx context.Context) error {
		resp, err = c.next(ctx)
		return err
	})
	return resp, err
}

// keepInBudget is the step that takes over the claim of waitForRoom, and ties it to the response. It encodes a large response, so it
// must come before the steps that look into one.
func (s *Server) keepInBudget(ctx context.Context, c *unaryCall) (any, error) {
	defer func() {
		if c.claim.unasked > 0 {
			s.opts.Share.Hold(-c.claim.unasked)
		}
		c.claim.done()
	}()
	resp, err := c.next(ctx)
	if err != nil {
		return resp, err
	}
	return s.hold(ctx, c.claim, resp)
}

// hold returns a response that stays in the budget until gRPC has written or dropped it. ctx must be the context of the stream.
func (s *Server) hold(ctx context.Context, c claim, resp any) (any, error) {
	if c.room == nil {
		if !s.countsUnasked(resp) {
			return resp, nil
		}
		client := s.opts.Answers.ClientOf(ctx)
		if client == nil {
			return resp, nil
		}
		c.room = client.Take(0)
		defer c.done()
	}
	if ctx.Value(forwardedKey{}) != nil {
		return resp, nil
	}
	data, err := newCodec().Marshal(resp)
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	sendUncompressed(ctx)
	return &encoded{size: data.Len(), pieces: c.room.Hold(ctx, data)}, nil
}

// countsUnasked reports whether an answer that has asked for no room is counted too, so that a client that does not read it is cut off.
func (s *Server) countsUnasked(resp any) bool {
	if m, ok := resp.(*encoded); ok {
		return m.size > largeAnswer || s.opts.Share != nil && m.size > budget.CallBytes
	}
	m, ok := resp.(proto.Message)
	return ok && s.opts.Share != nil && proto.Size(m) > budget.CallBytes
}

// sendUncompressed turns off the compression of a call's answers, because the budget cannot follow a compressed copy.
func sendUncompressed(ctx context.Context) {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ SendCompress() string })
	if ok && stream.SendCompress() != "" && stream.SendCompress() != encoding.Identity {
		_ = grpc.SetSendCompressor(ctx, encoding.Identity) // it fails only if the stream has ended
	}
}

const (
	// fewKeys is how many single keys a request may read without an estimate. Kubernetes' gets and writes read one.
	fewKeys = 2
	// keyOverhead is about what a key takes in an answer, besides its name and value.
	keyOverhead = 48
	// maxEstimateKeys bounds the work for one estimate. That many keys make a large answer anyway.
	maxEstimateKeys = 1 << 20
	// deletedKeys is a guess at how many deleted keys a range visits at an old revision.
	deletedKeys = 1000
)

// keysRead returns how many single keys the answer to a request may have. A range counts as more than fewKeys.
func keysRead(req any) int {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return keysIn(r.GetRangeEnd())
	case *pb.PutRequest:
		if r.GetPrevKv() {
			return 1
		}
	case *pb.DeleteRangeRequest:
		if r.GetPrevKv() {
			return keysIn(r.RangeEnd)
		}
	case *pb.TxnRequest:
		var branches [2]int
		for i, ops := range [2][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				branches[i] += keysRead(requestOf(op))
			}
		}
		return max(branches[0], branches[1])
	}
	return 0
}

func keysIn(rangeEnd []byte) int {
	if len(rangeEnd) == 0 {
		return 1
	}
	return fewKeys + 1
}

func requestOf(op *pb.RequestOp) any {
	switch r := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return r.RequestRange
	case *pb.RequestOp_RequestPut:
		return r.RequestPut
	case *pb.RequestOp_RequestDeleteRange:
		return r.RequestDeleteRange
	case *pb.RequestOp_RequestTxn:
		return r.RequestTxn
	}
	return nil
}

// estimator finds the size of an answer from the index alone. It counts nothing for a range that the store will refuse.
type estimator struct {
	ix     *mvcc.Index
	caller *mvcc.Caller
	// enough ends the scan of a range at that size. 0: never.
	enough int64

	visited  int
	largest  int64 // the size of the largest key and value
	revision int64 // the oldest revision that a range names; 0 if none does
}

// of returns the memory that the answer to a request needs. For a transaction that is the need of its larger branch.
func (e *estimator) of(req any) int64 {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return e.ofRange(r)
	case *pb.PutRequest:
		if r.GetPrevKv() {
			return e.ofRange(&pb.RangeRequest{Key: r.Key})
		}
	case *pb.DeleteRangeRequest:
		if r.GetPrevKv() {
			return e.ofRange(&pb.RangeRequest{Key: r.Key, RangeEnd: r.RangeEnd})
		}
	case *pb.TxnRequest:
		var branches [2]int64
		for i, ops := range [2][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				branches[i] += e.of(requestOf(op))
			}
		}
		return max(branches[0], branches[1])
	}
	return 0
}

func (e *estimator) ofRange(r *pb.RangeRequest) int64 {
	if rev := r.GetRevision(); rev > 0 && (e.revision == 0 || rev < e.revision) {
		e.revision = rev
	}
	keys := mvcc.NewRange(r.GetKey(), r.GetRangeEnd())
	// A future revision may only mean that this server lags.
	rev, err := e.ix.CheckRevision(min(r.GetRevision(), e.ix.Rev))
	if err != nil || len(r.GetKey()) == 0 || r.CountOnly || e.ix.AuthEnabled() && e.ix.CheckRead(e.caller, keys) != nil {
		return 0
	}
	limit := int64(math.MaxInt64)
	if r.Limit > 0 && r.SortTarget != pb.RangeRequest_VALUE { // sorting by value reads all values
		limit = r.Limit
	}
	if mvcc.KeysOnly(r) && !mvcc.Filtered(r) {
		// A scan would take a good part of the time of such a request. So assume that the keys are a little longer than their prefix.
		return min(e.ix.Count(keys, e.ix.Rev), limit) * int64(len(r.Key)+2*keyOverhead)
	}
	if e.visited > maxEstimateKeys {
		return 0
	}
	visited, last := e.visited, lastCandidate(r)
	var count, sum, largest int64
	for key, v := range e.ix.Scan(keys, rev) {
		if e.visited++; e.visited > maxEstimateKeys || e.enough > 0 && sum >= e.enough {
			break
		}
		if !withinFilters(r, v) {
			continue
		}
		size := int64(len(key) + keyOverhead)
		if !mvcc.KeysOnly(r) {
			size += int64(v.Size)
		}
		count, sum, largest = count+1, sum+size, max(largest, size)
		if count == last {
			break
		}
	}
	if rev < e.ix.Rev && len(r.RangeEnd) > 0 {
		// The scan has also visited the keys that did not exist at that revision.
		e.visited = max(e.visited, visited+int(e.ix.Count(keys, e.ix.Rev))+deletedKeys)
	}
	e.largest = max(e.largest, largest)
	if count > limit {
		return min(sum, limit*largest) // the sort decides which keys stay
	}
	return sum
}

// lastCandidate returns how many matching keys decide the answer to a range, or 0 if all do.
func lastCandidate(r *pb.RangeRequest) int64 {
	switch {
	case r.Limit <= 0 || !mvcc.DefaultOrder(r):
		return 0
	case r.SortTarget == pb.RangeRequest_KEY:
		return r.Limit
	case mvcc.Filtered(r):
		return 0
	}
	return r.Limit + 1 // without a sort order, the store sorts only that many keys
}

func withinFilters(r *pb.RangeRequest, v *mvcc.Version) bool {
	return (r.MaxModRevision == 0 || v.Main <= r.MaxModRevision) && v.Main >= r.MinModRevision &&
		(r.MaxCreateRevision == 0 || v.Create <= r.MaxCreateRevision) && v.Create >= r.MinCreateRevision
}
