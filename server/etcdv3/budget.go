package etcdv3

import (
	"cmp"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/node/budget"
	"github.com/keelson-io/keelson/internal/node/fair"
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
	if s.opts.Share != nil && size > fair.CallBytes && (size <= largeAnswer || keysRead(req) <= fewKeys) {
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
		return m.size > largeAnswer || s.opts.Share != nil && m.size > fair.CallBytes
	}
	m, ok := resp.(proto.Message)
	return ok && s.opts.Share != nil && proto.Size(m) > fair.CallBytes
}

// sendUncompressed turns off the compression of a call's answers, because the budget cannot follow a compressed copy.
func sendUncompressed(ctx context.Context) {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ SendCompress() string })
	if ok && stream.SendCompress() != "" && stream.SendCompress() != encoding.Identity {
		_ = grpc.SetSendCompressor(ctx, encoding.Identity) // it fails only if the stream has ended
	}
}
