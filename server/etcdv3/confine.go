package etcdv3

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
)

// This file implements Options.Confined.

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

// confining returns the options that apply the quota to the remaining requests that add data.
func (s *Server) confining() []grpc.ServerOption {
	if !s.opts.Confined {
		return nil
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if addsOtherData(req) {
			if err := s.checkQuota(ctx, otherGrowth(kvOverhead+proto.Size(req.(proto.Message)))); err != nil {
				return nil, err
			}
		}
		return next(ctx, req)
	})}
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
	if !s.opts.Confined {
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
