package etcdv3

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/node/quota"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (s *Server) quotaService() *quota.Service {
	return &quota.Service{Store: s.opts.Store, Status: grpcError}
}

// smallCharge is the size of most objects of Kubernetes.
const smallCharge = 16 << 10

// limitRate is the step that applies the write rates of the quotas by prefix.
func (s *Server) limitRate(ctx context.Context, c *unaryCall) (any, error) {
	charged, err := s.awaitRate(ctx, c.req)
	if charged {
		c.began = time.Now()
	}
	if err != nil {
		return nil, err
	}
	return c.next(ctx)
}

// awaitRate waits until the write rates of the quotas admit a request. It reports whether the request was subject to a rate.
func (s *Server) awaitRate(ctx context.Context, req any) (charged bool, _ error) {
	switch req.(type) {
	case *pb.PutRequest, *pb.TxnRequest:
	default:
		return false, nil
	}
	ix := s.opts.Store.Index()
	if ix.QuotaCount() == 0 || ctx.Value(forwardedKey{}) != nil {
		return false, nil
	}
	// The handler refuses a request that is too large, or that the user may not make. Such a request must not use up the rate.
	if r, ok := req.(*pb.TxnRequest); ok && checkTxn(r, s.opts.TxnLimit()) != nil {
		return false, nil
	}
	charge := quota.ChargeOf(ix, req)
	if len(charge) == 0 {
		return false, nil
	}
	// Measuring a request takes time. One with small puts can hardly use up a rate, whatever else makes it too large.
	size := func() int { return proto.Size(req.(proto.Message)) }
	if charge.Largest() > smallCharge && size() > s.opts.RequestLimit() {
		return false, nil
	}
	if ix.AuthEnabled() {
		if caller, ix, err := s.caller(ctx); err != nil || !mayPut(ix, caller, req) {
			return false, err
		}
	}
	return true, s.opts.Quotas.Wait(ctx, charge, size)
}

// mayPut reports whether the caller may write all keys that a request puts.
func mayPut(ix *mvcc.Index, caller *mvcc.Caller, req any) bool {
	denied := func(op *pb.RequestOp) bool {
		return !mayPut(ix, caller, op.GetRequestPut()) || !mayPut(ix, caller, op.GetRequestTxn())
	}
	switch r := req.(type) {
	case *pb.PutRequest:
		return r == nil || ix.CheckWrite(caller, mvcc.NewRange(r.Key, nil)) == nil
	case *pb.TxnRequest:
		return !slices.ContainsFunc(r.GetSuccess(), denied) && !slices.ContainsFunc(r.GetFailure(), denied)
	}
	return true
}
