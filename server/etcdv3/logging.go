package etcdv3

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// logSlow is the step that logs a slow call. At the level debug it logs every call.
func (s *Server) logSlow(ctx context.Context, c *unaryCall) (any, error) {
	resp, err := c.next(ctx)
	took := time.Since(c.began)
	if took > s.opts.WarningUnaryRequestDuration || s.opts.Logger.Enabled(ctx, slog.LevelDebug) {
		s.logRequest(ctx, c.method, c.req, resp, err, took)
	}
	s.logApply(ctx, c.req, resp, err, took)
	return resp, err
}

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

// logApply logs a request slower than --warning-apply-duration, in etcd's format. With a limit of 0 every request is slow.
// Values are replaced by their sizes.
func (s *Server) logApply(ctx context.Context, req, resp any, err error, took time.Duration) {
	limit := s.opts.WarningApplyDuration
	if took <= limit || !s.opts.Logger.Enabled(ctx, slog.LevelWarn) {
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

// logRequest logs the keys and sizes of a request, never a value. The message and the first fields are etcd's.
func (s *Server) logRequest(ctx context.Context, method string, req, resp any, err error, took time.Duration) {
	level := slog.LevelDebug
	if took > s.opts.WarningUnaryRequestDuration {
		level = slog.LevelWarn
	}
	attrs := []slog.Attr{
		slog.Time("start time", time.Now().Add(-took)), slog.Duration("time spent", took),
		slog.String("remote", remote(ctx)), slog.String("response type", method),
	}
	if err != nil {
		resp = nil
	}
	attrs = append(append(attrs, requestStats(req, resp)...), describe(req)...)
	if err != nil {
		attrs = append(attrs, slog.Any("error", err))
	}
	s.opts.Logger.LogAttrs(ctx, level, "request stats", attrs...)
}

// requestStats returns etcd's counts and sizes of a request and its response. resp is nil if the call has failed.
func requestStats(req, resp any) []slog.Attr {
	requests, requestSize, responses, responseSize := 0, -1, int64(0), 0
	content := requestContent(req)
	if m, ok := req.(proto.Message); ok && content != "" { // the size of another request could tell the length of a password
		requestSize = proto.Size(m)
	}
	if m, ok := resp.(proto.Message); ok {
		responseSize = proto.Size(m)
	}
	if _, ok := req.(*pb.PutRequest); ok {
		requests = 1
	}
	switch m := resp.(type) {
	case *encoded:
		responses, responseSize = int64(m.kvs), m.size
	case *pb.DeleteRangeResponse:
		responses = m.GetDeleted()
	case *pb.TxnResponse:
		requests = len(m.GetResponses())
	}
	return []slog.Attr{
		slog.Int("request count", requests), slog.Int("request size", requestSize),
		slog.Int64("response count", responses), slog.Int("response size", responseSize), slog.String("request content", content),
	}
}

// requestContent returns etcd's text for a request for keys. Values are replaced by their sizes.
func requestContent(req any) string {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return r.String()
	case *pb.DeleteRangeRequest:
		return r.String()
	case *pb.PutRequest:
		return pb.NewLoggablePutRequest(r).String()
	case *pb.TxnRequest:
		return pb.NewLoggableTxnRequest(r).String()
	}
	return ""
}

// describe returns fields for the requests that have no requestContent.
func describe(req any) []slog.Attr {
	switch r := req.(type) {
	case *pb.CompactionRequest:
		return []slog.Attr{slog.Int64("revision", r.Revision), slog.Bool("physical", r.Physical)}
	case *pb.AuthRoleGrantPermissionRequest:
		return []slog.Attr{
			slog.String("name", r.Name), slog.String("key", string(r.Perm.GetKey())), slog.String("range_end", string(r.Perm.GetRangeEnd())),
		}
	case interface{ GetName() string }: // other Auth requests: the user or role
		return []slog.Attr{slog.String("name", clipped(r.GetName()))}
	}
	return nil
}

// authChange returns etcd's log message and fields for a change of users, roles or authentication. For other requests it returns "".
func authChange(req any) (message string, fields []any) {
	switch r := req.(type) {
	case *pb.AuthEnableRequest:
		return "enabled authentication", nil
	case *pb.AuthDisableRequest:
		return "disabled authentication", nil
	case *pb.AuthUserAddRequest:
		return "added a user", []any{"user-name", r.Name}
	case *pb.AuthUserDeleteRequest:
		return "deleted a user", []any{"user-name", r.Name}
	case *pb.AuthUserChangePasswordRequest:
		return "changed a password of a user", []any{"user-name", r.Name}
	case *pb.AuthUserGrantRoleRequest:
		return "granted a role to a user", []any{"user-name", r.User, "added-role-name", r.Role}
	case *pb.AuthUserRevokeRoleRequest:
		return "revoked a role from a user", []any{"user-name", r.Name, "revoked-role-name", r.Role}
	case *pb.AuthRoleAddRequest:
		return "created a role", []any{"role-name", r.Name}
	case *pb.AuthRoleDeleteRequest:
		return "deleted a role", []any{"role-name", r.Role}
	case *pb.AuthRoleGrantPermissionRequest:
		// etcd calls the role a user here.
		return "granted/updated a permission to a user", []any{
			"user-name", r.Name, "permission-name", r.Perm.GetPermType().String(), "key", string(r.Perm.GetKey()), "range-end", string(r.Perm.GetRangeEnd()),
		}
	case *pb.AuthRoleRevokePermissionRequest:
		return "revoked a permission on range", []any{"role-name", r.Role, "key", string(r.Key), "range-end", string(r.RangeEnd)}
	}
	return "", nil
}

// logAuthChange is the step that logs a change of users, roles, authentication or the wanted size. A forwarded change is logged by both
// servers: only the first knows the client's address, and only the leader is sure to learn the outcome.
func (s *Server) logAuthChange(ctx context.Context, c *unaryCall) (any, error) {
	message, fields := authChange(c.req)
	if r, ok := c.req.(*sizepb.ResizeRequest); ok {
		message, fields = "set the wanted size of the cluster", []any{"members", r.Members}
	}
	if message == "" {
		return c.next(ctx)
	}
	// Find the user first, because the change may end the login.
	caller, ix, err := s.caller(ctx)
	if err != nil {
		return nil, err
	}
	if caller == nil && !ix.AuthEnabled() {
		caller = s.presumedCaller(ctx)
	}
	resp, err := c.next(ctx)
	if err != nil {
		return resp, err
	}
	if caller != nil {
		fields = append(fields, "by", caller.User) // the key "caller" is taken: it has the place in the source
	}
	from := "remote"
	if s.opts.ForMembers {
		from = "forwarded-by"
	}
	s.opts.Logger.InfoContext(ctx, message, append(fields, from, remote(ctx))...)
	return resp, nil
}

// remote returns the address of a call's client, or "".
func remote(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return ""
	}
	// The JSON gateway calls through a pipe. It adds its client's address at the end of this list. The rest may be forged.
	if lists := metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"); len(lists) > 0 && p.Addr.Network() == "pipe" {
		list := lists[len(lists)-1]
		return clipped(strings.TrimSpace(list[strings.LastIndexByte(list, ',')+1:]))
	}
	return p.Addr.String()
}

// clipped shortens a text that an unknown client has chosen.
func clipped(text string) string {
	const most = 256
	if len(text) > most {
		return text[:most] + "…"
	}
	return text
}

// refusalsPerMinute bounds the lines of one refusalLog.
const refusalsPerMinute = 20

// refusalLog limits the warnings that any client can cause. The next line after a pause says how many were left out.
type refusalLog struct{ limit logging.RateLimit }

func (l *refusalLog) warn(ctx context.Context, logger *slog.Logger, message string, fields ...any) {
	leftOut, ok := l.limit.Admit(time.Now(), refusalsPerMinute, time.Minute)
	if !ok {
		return
	}
	if leftOut > 0 {
		fields = append(fields, "left-out", leftOut)
	}
	logger.WarnContext(ctx, message, append(fields, "remote", remote(ctx))...)
}

// refuseLogin logs a failed login with etcd's message, and returns its error.
func (s *Server) refuseLogin(ctx context.Context, user string, err error) error {
	s.failedLogins.warn(ctx, s.opts.Logger, "invalid authentication was requested", "user", clipped(user), "error", status.Convert(err).Message())
	return err
}
