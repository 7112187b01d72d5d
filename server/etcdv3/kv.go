package etcdv3

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

type kvServer struct {
	*Server
	pb.UnsafeKVServer
}

// Range exists only to satisfy pb.KVServer. kvService sends the calls to rangeEncoded instead.
func (s *kvServer) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return nil, status.Error(codes.Unimplemented, "etcdv3: Range answers in encoded form")
}

// rangeEncoded encodes the response directly, without building a message for each key.
func (s *kvServer) rangeEncoded(ctx context.Context, r *pb.RangeRequest) (*encoded, error) {
	if err := checkRange(r); err != nil {
		return nil, err
	}
	var answer *encoded
	err := s.opts.Store.RangeInto(ctx, r, func(sel *mvcc.Selection) (slots [][]byte) {
		answer, slots = s.layOutRange(sel)
		return slots
	})
	if err != nil {
		return nil, grpcError(err)
	}
	return answer, nil
}

func (s *kvServer) RangeStream(r *pb.RangeRequest, stream pb.KV_RangeStreamServer) error {
	if err := checkRangeStream(r); err != nil {
		return err
	}
	claim := s.claimForStream(stream.Context(), r)
	defer claim.done()
	send := func(chunk *pb.RangeResponse) error {
		if chunk.Header != nil {
			s.fill(chunk.Header)
		}
		m, err := s.hold(stream.Context(), claim, &pb.RangeStreamResponse{RangeResponse: chunk})
		if err != nil {
			return err
		}
		return stream.SendMsg(m)
	}
	return s.whenReady(stream.Context(), claim, r, func(ctx context.Context) error {
		return grpcError(s.opts.Store.RangeStream(ctx, r, s.opts.RequestLimit(), send))
	})
}

func (s *kvServer) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	if err := s.checkQuota(ctx, r); err != nil {
		return nil, err
	}
	if err := checkPut(r); err != nil {
		return nil, err
	}
	return committed[*pb.PutResponse](ctx, s.Server, r)
}

func (s *kvServer) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if err := checkDelete(r); err != nil {
		return nil, err
	}
	return committed[*pb.DeleteRangeResponse](ctx, s.Server, r)
}

func (s *kvServer) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	if err := s.checkQuota(ctx, r); err != nil {
		return nil, err
	}
	if err := checkTxn(r, s.opts.TxnLimit()); err != nil {
		return nil, err
	}
	if err := checkCollisions(r); err != nil {
		return nil, err
	}
	if !mvcc.ReadOnly(r) {
		return committed[*pb.TxnResponse](ctx, s.Server, r)
	}
	resp, err := s.opts.Store.ReadTxn(ctx, r)
	if err != nil {
		return nil, grpcError(err)
	}
	s.fill(resp.Header)
	return resp, nil
}

func (s *kvServer) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	resp, err := s.commit(ctx, r)
	if err != nil {
		return nil, err
	}
	s.opts.Compactor.Compacted()
	if r.Physical {
		switch err := s.opts.Compactor.Finish(ctx); {
		case errors.Is(err, drivers.ErrNotLeader), errors.Is(err, drivers.ErrNoLeader):
			return nil, grpcError(drivers.ErrUncertain) // those two say that nothing was done, and the request would be repeated
		case err != nil:
			return nil, grpcError(err)
		}
	}
	compacted := resp.(*pb.CompactionResponse)
	s.fill(compacted.Header)
	return compacted, nil
}
