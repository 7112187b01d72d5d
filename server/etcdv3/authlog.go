package etcdv3

import (
	"context"
	"log/slog"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
)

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
type refusalLog struct{ limit reminder.Limit }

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
