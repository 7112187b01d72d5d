package etcdv3

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// sampler limits log messages, because a slow disk makes every request slow. Like etcd's logger, the sampler allows the first 100
// messages of each second, and then every 100th.
type sampler struct{ second, count atomic.Int64 }

const sampled = 100

func (s *sampler) next(now time.Time) bool {
	if second := now.Unix(); s.second.Swap(second) != second {
		s.count.Store(0)
	}
	n := s.count.Add(1)
	return n <= sampled || n%sampled == 0
}

// logApply logs a request slower than --warning-apply-duration, in etcd's format. Values are replaced by their sizes.
func (s *Server) logApply(ctx context.Context, req, resp any, err error, took time.Duration) {
	limit := s.opts.SlowApply
	if limit <= 0 || took <= limit || !s.opts.Logger.Enabled(ctx, slog.LevelWarn) {
		return
	}
	prefix, request := formatRequest(req)
	if request == "" || !s.applies.next(time.Now()) {
		return
	}
	attrs := []slog.Attr{
		slog.Duration("took", took), slog.Duration("expected-duration", limit),
		slog.String("prefix", prefix), slog.String("request", request), slog.String("response", formatResponse(resp, err)),
	}
	if err != nil {
		attrs = append(attrs, slog.Any("error", err))
	}
	s.opts.Logger.LogAttrs(ctx, slog.LevelWarn, "apply request took too long", attrs...)
}

// formatRequest returns the prefix and the text that etcd logs for a store request. For other requests both strings are empty.
func formatRequest(req any) (prefix, request string) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return "read-only range ", r.String()
	case *pb.PutRequest:
		return "", fmt.Sprintf("put:<%s>", pb.NewLoggablePutRequest(r))
	case *pb.TxnRequest:
		text := pb.NewLoggableTxnRequest(r).String()
		if mvcc.ReadOnly(r) {
			return "read-only txn ", text
		}
		return "", "txn:<" + text + ">"
	case *pb.DeleteRangeRequest:
		return "", (&pb.InternalRaftRequest{DeleteRange: r}).String()
	case *pb.CompactionRequest:
		return "", (&pb.InternalRaftRequest{Compaction: r}).String()
	case *pb.LeaseGrantRequest:
		return "", fmt.Sprintf("lease_grant:<ttl:%d-second id:%016x>", r.TTL, r.ID)
	case *pb.LeaseRevokeRequest:
		return "", fmt.Sprintf("lease_revoke:<id:%016x>", r.ID)
	}
	return "", ""
}

// formatResponse returns etcd's log text for a response: its number of keys and its size.
func formatResponse(resp any, err error) string {
	if err != nil {
		return ""
	}
	switch m := resp.(type) {
	case *encoded:
		return fmt.Sprintf("range_response_count:%d size:%d", m.kvs, m.size)
	case *pb.TxnResponse:
		var ranges []string
		for _, r := range m.Responses {
			if r.GetResponseRange() == nil {
				return fmt.Sprintf("size:%d", proto.Size(m))
			}
			ranges = append(ranges, fmt.Sprintf("range_response_count:%d", len(r.GetResponseRange().Kvs)))
		}
		return fmt.Sprintf("responses:<%s> size:%d", strings.Join(ranges, " "), proto.Size(m))
	case proto.Message:
		return fmt.Sprintf("size:%d", proto.Size(m))
	}
	return ""
}
