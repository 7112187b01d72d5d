package etcdv3

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// LeaderFinder finds the server to which requests are forwarded. Implementations must be safe for concurrent use.
type LeaderFinder interface {
	// Leader waits for a reachable leader until ctx ends. It returns nil if this server is the leader. It returns drivers.ErrNoLeader
	// if this server's disk hangs, because the server then cannot learn of a leader. If the leader is already known, the method
	// should return that leader even if ctx has ended.
	Leader(ctx context.Context) (Leader, error)
}

// Leader is the remote server that was last known as the leader. It may have lost the leadership since.
type Leader interface {
	// Answer forwards a request to the leader, which runs Server.Answer for the user in sqllog.CallerOf(ctx). It fails with
	// ErrNotSent, ErrLost or ctx's error.
	Answer(ctx context.Context, method string, request []byte) (Answer, error)
	// Renew renews a lease on the leader. It returns the TTL (0 for an unknown lease) and the log position of the renewal.
	Renew(ctx context.Context, lease int64) (ttl, position int64, err error)
}

// Answer is the result of a forwarded request.
type Answer struct {
	// Response is the encoded response message. It is valid only if Err is nil.
	Response []byte
	Err      error
	// NotLeader is set if the answering server is not the leader. The request then had no effect.
	NotLeader bool
	// Position is the end of the answering server's log at the time of the answer.
	Position int64
}

// Errors of forwarding. After ErrNotSent the request certainly had no effect. After ErrLost its outcome is unknown.
var (
	ErrNotSent = errors.New("etcdv3: the leader was not asked")
	ErrLost    = errors.New("etcdv3: the leader's response was lost")
)

// errNotLeading means that the request needs the leader, and this server is not the leader. The request had no effect.
var errNotLeading = status.Error(codes.Unavailable, "keelson: this server does not lead")

// noWait is a context that has already ended. With it, LeaderFinder.Leader returns at once.
var noWait = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()

// leaderRetry is the pause before a request is retried after errNotLeading.
const leaderRetry = 5 * time.Millisecond

// forwarded reports whether the leader must answer a method.
func forwarded(method string) bool {
	switch method {
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Txn_FullMethodName, pb.KV_Compact_FullMethodName,
		pb.Lease_LeaseGrant_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName, pb.Maintenance_Alarm_FullMethodName,
		pb.Cluster_MemberAdd_FullMethodName, pb.Cluster_MemberRemove_FullMethodName, pb.Cluster_MemberUpdate_FullMethodName,
		pb.Cluster_MemberPromote_FullMethodName, sizepb.Membership_Resize_FullMethodName,
		quotapb.Quota_Set_FullMethodName, quotapb.Quota_SetExact_FullMethodName,
		quotapb.Quota_Remove_FullMethodName, quotapb.Quota_RemoveExact_FullMethodName,
		pb.Auth_AuthEnable_FullMethodName, pb.Auth_AuthDisable_FullMethodName,
		pb.Auth_UserAdd_FullMethodName, pb.Auth_UserDelete_FullMethodName, pb.Auth_UserChangePassword_FullMethodName,
		pb.Auth_UserGrantRole_FullMethodName, pb.Auth_UserRevokeRole_FullMethodName,
		pb.Auth_RoleAdd_FullMethodName, pb.Auth_RoleDelete_FullMethodName,
		pb.Auth_RoleGrantPermission_FullMethodName, pb.Auth_RoleRevokePermission_FullMethodName:
		return true
	}
	return reads(method)
}

// reads reports whether a method is forwarded but changes nothing, and so is safe to repeat.
func reads(method string) bool {
	switch method {
	case pb.Lease_LeaseTimeToLive_FullMethodName, pb.Lease_LeaseLeases_FullMethodName, pb.Auth_AuthStatus_FullMethodName,
		pb.Auth_UserGet_FullMethodName, pb.Auth_UserList_FullMethodName, pb.Auth_RoleGet_FullMethodName, pb.Auth_RoleList_FullMethodName,
		sizepb.Membership_Size_FullMethodName:
		return true
	}
	return false
}

// forwardToLeader is the step that sends a write to the leader. On the leader, and for a read, it passes the call on.
func (s *Server) forwardToLeader(ctx context.Context, c *unaryCall) (any, error) {
	if txn, ok := c.req.(*pb.TxnRequest); !forwarded(c.method) || ok && mvcc.ReadOnly(txn) {
		return c.next(ctx)
	}
	if s.opts.Cluster.Leader() == 0 {
		if resp, err := s.answerWithoutLeader(ctx, c); !errors.Is(err, errNotLeading) {
			return resp, err
		}
	}
	var got any
	err := s.withLeader(ctx, func(leader Leader) (err error) {
		if leader == nil {
			got, err = c.next(ctx)
			return err
		}
		resp := s.methods[c.method].response.New().Interface()
		got = resp
		return s.forward(ctx, leader, c.method, c.req, resp)
	})
	return got, err
}

// answerWithoutLeader is called while no leader is known. It usually returns errNotLeading, and the caller then waits for a leader.
// MemberAdd and MemberRemove first run their checks on this server, and fail at once if a check fails. MemberPromote waits here, and
// fails with ErrGRPCNoLeader if no leader appears within Options.Timeout.
func (s *Server) answerWithoutLeader(ctx context.Context, c *unaryCall) (any, error) {
	switch c.method {
	case pb.Cluster_MemberAdd_FullMethodName, pb.Cluster_MemberRemove_FullMethodName:
		return c.next(ctx)
	case pb.Cluster_MemberPromote_FullMethodName:
		bounded, cancel := context.WithTimeout(ctx, s.opts.Timeout)
		defer cancel()
		if _, err := s.opts.LeaderFinder.Leader(bounded); err != nil && ctx.Err() == nil {
			return nil, rpctypes.ErrGRPCNoLeader
		}
	}
	return nil, errNotLeading
}

// Answer handles a forwarded request like a request of a local client. ctx carries the user who sent the request.
func (s *Server) Answer(ctx context.Context, method string, request []byte) Answer {
	m, known := s.methods[method]
	if !known || !forwarded(method) {
		return Answer{Err: status.Errorf(codes.Unimplemented, "%s is not forwarded", method)}
	}
	decode := func(to any) error { return proto.Unmarshal(request, to.(proto.Message)) }
	resp, err := m.desc.Handler(m.service, context.WithValue(ctx, forwardedKey{}, true), decode, s.unary)
	if errors.Is(err, rpctypes.ErrGRPCCorrupt) {
		err = s.refusal()
	}
	a := Answer{Position: s.opts.Store.Index().End.Position}
	switch {
	case errors.Is(err, errNotLeading), errors.Is(err, rpctypes.ErrGRPCNoLeader):
		a.NotLeader = true
	case err != nil:
		a.Err = err
	default:
		a.Response, a.Err = proto.Marshal(resp.(proto.Message))
	}
	return a
}

type method struct {
	service  any
	desc     *grpc.MethodDesc
	response protoreflect.MessageType
}

// methodsOf returns the unary methods of the given services, keyed by full gRPC method name.
func methodsOf(services map[*grpc.ServiceDesc]any) map[string]method {
	all := map[string]method{}
	for d, service := range services {
		for i := range d.Methods {
			m := &d.Methods[i]
			all["/"+d.ServiceName+"/"+m.MethodName] = method{service, m, responseType(d.ServiceName + "." + m.MethodName)}
		}
	}
	return all
}

// responseType returns the type of a method's response. The generated code registers every method and message.
func responseType(method string) protoreflect.MessageType {
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(method))
	if err != nil {
		panic(err)
	}
	response, err := protoregistry.GlobalTypes.FindMessageByName(d.(protoreflect.MethodDescriptor).Output().FullName())
	if err != nil {
		panic(err)
	}
	return response
}

// withLeader calls fn with the leader, or with nil if this server leads. It retries after errNotLeading, for up to Options.Timeout.
func (s *Server) withLeader(ctx context.Context, fn func(Leader) error) error {
	deadline := time.Now().Add(s.opts.Timeout)
	// Usually the leader is known. So first ask without waiting, because a timer for each write is expensive.
	if leader, err := s.opts.LeaderFinder.Leader(noWait); err == nil {
		if err := fn(leader); !errors.Is(err, errNotLeading) {
			return err
		}
	}
	bounded, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for {
		leader, err := s.opts.LeaderFinder.Leader(bounded)
		switch {
		case err == nil:
		case ctx.Err() != nil:
			return grpcError(ctx.Err())
		case errors.Is(err, drivers.ErrNoLeader):
			return grpcError(err)
		default:
			return status.FromContextError(context.DeadlineExceeded).Err() // as in etcd
		}
		if err := fn(leader); !errors.Is(err, errNotLeading) {
			return err
		}
		if !wait.Sleep(bounded, leaderRetry) {
			return rpctypes.ErrGRPCLeaderChanged
		}
	}
}

// forward sends a request to the leader, and waits until the result is applied locally, so that the client can read its write.
func (s *Server) forward(ctx context.Context, leader Leader, method string, req any, resp proto.Message) error {
	caller, _, err := s.caller(ctx)
	switch {
	case err != nil:
		return err
	case caller == mvcc.InvalidCaller:
		return rpctypes.ErrGRPCInvalidAuthToken
	case caller != nil:
		ctx = sqllog.WithCaller(ctx, caller)
	}
	request, err := proto.Marshal(req.(proto.Message))
	if err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	forwarding := spans.Start(ctx)
	a, err := leader.Answer(s.withCertificate(ctx), method, request)
	forwarding.End(spans.Forward)
	switch {
	case errors.Is(err, ErrNotSent), err == nil && a.NotLeader, errors.Is(err, ErrLost) && reads(method):
		return errNotLeading
	case errors.Is(err, ErrLost):
		return rpctypes.ErrGRPCTimeoutDueToConnectionLost
	case err != nil:
		return grpcError(err)
	case status.Code(a.Err) == codes.DataLoss && !errors.Is(a.Err, rpctypes.ErrGRPCCorrupt):
		// The request may have taken effect, and then the client must be able to read its write. The leader's error says more than a
		// failed wait would.
		_ = s.await(ctx, a.Position)
		return a.Err
	case a.Err != nil:
		return a.Err
	}
	if err := proto.Unmarshal(a.Response, resp); err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	if err := s.await(ctx, a.Position); err != nil {
		return err
	}
	if h, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok && h.GetHeader() != nil {
		c := s.opts.Cluster
		h.GetHeader().MemberId, h.GetHeader().RaftTerm = c.Member, c.Term()
	}
	return nil
}

// await waits until this server has applied the log up to position.
func (s *Server) await(ctx context.Context, position int64) error {
	defer spans.Start(ctx).End(spans.Apply)
	bounded, cancel := context.WithTimeout(ctx, s.opts.Timeout)
	defer cancel()
	err := s.opts.Store.Await(bounded, position)
	if err != nil && bounded.Err() != nil && ctx.Err() == nil {
		return rpctypes.ErrGRPCTimeout // the request is committed, but this server has not applied it in time
	}
	return grpcError(err)
}

// renew renews a lease on the server that runs the lease timers. It returns the TTL, or 0 for an unknown lease.
func (s *Server) renew(ctx context.Context, lease int64) (ttl int64, err error) {
	if s.opts.LeaderFinder == nil {
		return s.renewHere(ctx, lease)
	}
	err = s.withLeader(ctx, func(leader Leader) error {
		if leader == nil {
			ttl, err = s.renewHere(ctx, lease)
			return err
		}
		var position int64
		if ttl, position, err = leader.Renew(ctx, lease); err != nil {
			// Retry if the leader is unavailable. A renewal is safe to repeat.
			if status.Code(err) == codes.Unavailable {
				return errNotLeading
			}
			return grpcError(err)
		}
		return s.await(ctx, position)
	})
	return ttl, err
}

func (s *Server) renewHere(ctx context.Context, lease int64) (ttl int64, err error) {
	ttl, err = s.opts.Lessor.Renew(ctx, lease)
	if errors.Is(err, mvcc.ErrLeaseNotFound) {
		return 0, nil
	}
	return ttl, grpcError(err)
}
