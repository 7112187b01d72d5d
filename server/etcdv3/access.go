package etcdv3

import (
	"context"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// access says who may call a method while authentication is on.
type access int

const (
	// denied: the method has no rule. Nobody may call such a method, so a new method cannot leak data.
	denied access = iota
	// open: every client may call the method, even with an invalid token. Methods that do their own access check also use this rule.
	open
	// anybody: no login is needed, but a token must be valid if one is sent.
	anybody
	// byKeys: the store checks the user's permissions for the keys that the request reads and writes.
	byKeys
	// users: any user.
	users
	// roots: users with the role root.
	roots
)

// accessTo returns the rule of a method. The rules are etcd's.
func accessTo(method string) access {
	switch method {
	case pb.Auth_Authenticate_FullMethodName, healthpb.Health_Check_FullMethodName, healthpb.Health_Watch_FullMethodName,
		healthpb.Health_List_FullMethodName,
		pb.Watch_Watch_FullMethodName, pb.Lease_LeaseKeepAlive_FullMethodName: // each watch and renewal is checked separately
		return open
	case pb.Auth_AuthStatus_FullMethodName:
		return anybody
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName, pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName,
		pb.KV_Txn_FullMethodName,
		pb.Auth_UserGet_FullMethodName, pb.Auth_RoleGet_FullMethodName, // users may read their own account and roles; root may read any
		pb.Maintenance_Alarm_FullMethodName, // the required permission depends on the alarm action
		v3lockpb.Lock_Lock_FullMethodName, v3lockpb.Lock_Unlock_FullMethodName,
		v3electionpb.Election_Campaign_FullMethodName, v3electionpb.Election_Proclaim_FullMethodName, v3electionpb.Election_Leader_FullMethodName,
		v3electionpb.Election_Observe_FullMethodName, v3electionpb.Election_Resign_FullMethodName:
		return byKeys
	case pb.Lease_LeaseGrant_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName, pb.Lease_LeaseTimeToLive_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,                    // the user also needs permission for the keys attached to the leases
		historyService + "Changes", historyService + "Rewound", // these omit keys that the user may not read
		usageService + "Overview", usageService + "Space", usageService + "Activity", // so do these
		quotapb.Quota_List_FullMethodName, // omits prefixes that the user may not read
		pb.Cluster_MemberList_FullMethodName, pb.Maintenance_Status_FullMethodName, sizepb.Membership_Size_FullMethodName:
		return users
	case pb.KV_Compact_FullMethodName, quotapb.Quota_Set_FullMethodName, quotapb.Quota_Remove_FullMethodName,
		healService + "Damaged", healService + "Offer",
		quotapb.Quota_SetExact_FullMethodName, quotapb.Quota_RemoveExact_FullMethodName,
		pb.Cluster_MemberAdd_FullMethodName, pb.Cluster_MemberRemove_FullMethodName, pb.Cluster_MemberUpdate_FullMethodName,
		pb.Cluster_MemberPromote_FullMethodName, sizepb.Membership_Resize_FullMethodName,
		pb.Maintenance_Defragment_FullMethodName, pb.Maintenance_Hash_FullMethodName, pb.Maintenance_HashKV_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName, pb.Maintenance_MoveLeader_FullMethodName, pb.Maintenance_Downgrade_FullMethodName,
		bugreportpb.BugReport_Files_FullMethodName,
		standbypb.Standby_State_FullMethodName, standbypb.Standby_Survey_FullMethodName, standbypb.Standby_Passed_FullMethodName,
		standbypb.Standby_Prove_FullMethodName, standbypb.Standby_Cutover_FullMethodName,
		pb.Auth_AuthEnable_FullMethodName, pb.Auth_AuthDisable_FullMethodName,
		pb.Auth_UserAdd_FullMethodName, pb.Auth_UserDelete_FullMethodName, pb.Auth_UserList_FullMethodName,
		pb.Auth_UserChangePassword_FullMethodName, pb.Auth_UserGrantRole_FullMethodName, pb.Auth_UserRevokeRole_FullMethodName,
		pb.Auth_RoleAdd_FullMethodName, pb.Auth_RoleDelete_FullMethodName, pb.Auth_RoleList_FullMethodName,
		pb.Auth_RoleGrantPermission_FullMethodName, pb.Auth_RoleRevokePermission_FullMethodName:
		return roots
	}
	return denied
}

// waitsForKeys reports whether a method of the lock or election service watches keys for its client.
func waitsForKeys(method string) bool {
	return method == v3lockpb.Lock_Lock_FullMethodName || method == v3electionpb.Election_Campaign_FullMethodName ||
		method == v3electionpb.Election_Observe_FullMethodName
}

// forMember reports whether members call this method on each other for their own needs. Such calls are not made on behalf of a user.
func forMember(method string) bool {
	return method == pb.Maintenance_HashKV_FullMethodName || method == pb.Cluster_MemberList_FullMethodName ||
		strings.HasPrefix(method, memberServices) || strings.HasPrefix(method, peersServices)
}

const (
	healService = "/keelson.v1.Heal/"
	// memberServices is the prefix of the methods that only members call.
	memberServices = "/keelson.peer.v1."
	// peersServices is the prefix of the methods that servers with --peers call. Join checks the caller's certificate itself.
	peersServices = "/keelson.peers.v1."
)

// authorize is Server.admit as a step.
func (s *Server) authorize(ctx context.Context, c *unaryCall) (any, error) {
	ctx, err := s.admit(ctx, c.method)
	if err != nil {
		return nil, err
	}
	return c.next(ctx)
}

// admit returns an error if the client may not call method. The returned context carries the user, for the store's own checks.
func (s *Server) admit(ctx context.Context, method string) (context.Context, error) {
	rule := accessTo(method)
	if rule == open || s.opts.ForMembers && forMember(method) {
		return ctx, nil
	}
	caller, ix, err := s.caller(ctx)
	switch {
	case err != nil:
		return ctx, err
	case !ix.AuthEnabled() && waitsForKeys(method):
		return sqllog.WithCaller(ctx, s.presumedCaller(ctx)), nil
	case !ix.AuthEnabled():
		return ctx, nil
	}
	switch rule {
	case anybody:
		if caller != nil {
			err = ix.CheckCaller(caller)
		}
	case byKeys:
	case users:
		err = ix.CheckCaller(caller)
	case roots:
		err = ix.CheckRoot(caller)
	default:
		err = mvcc.ErrPermissionDenied
	}
	if err != nil {
		return ctx, grpcError(err)
	}
	if caller == nil || caller == sqllog.CallerOf(ctx) {
		return ctx, nil
	}
	return sqllog.WithCaller(ctx, caller), nil
}

// caller returns the user who made a call, and the mvcc.Index used to look up that user. The user is nil if the client has not logged in,
// or if authentication is off. For an invalid token, the user is mvcc.InvalidCaller and the error is nil.
func (s *Server) caller(ctx context.Context) (*mvcc.Caller, *mvcc.Index, error) {
	ix := s.opts.Store.Index()
	if !ix.AuthEnabled() && s.opts.LeaderFinder == nil && !s.opts.Cluster.Equal {
		return nil, ix, nil
	}
	token, shown := tokenOf(ctx)
	if !ix.AuthEnabled() && !shown {
		return nil, ix, nil
	}
	if c := sqllog.CallerOf(ctx); c != nil {
		return c, ix, nil // another member has forwarded the call
	}
	if c := s.opts.Passes.Caller(ctx); c != nil {
		return c, ix, nil
	}
	if !shown {
		return s.byCertificate(ctx), ix, nil
	}
	if ix.AuthEnabled() {
		if c, err := s.opts.Tokens.Caller(ix, token); err == nil {
			return c, ix, nil
		}
	}
	// Check the token again with an up-to-date index. This server may lag behind the server that issued the token.
	ix, err := s.opts.Store.Linearizable(ctx)
	if err != nil {
		return nil, nil, grpcError(err)
	}
	if !ix.AuthEnabled() {
		return nil, ix, nil
	}
	if c, err := s.opts.Tokens.Caller(ix, token); err == nil {
		return c, ix, nil
	}
	s.invalidTokens.warn(ctx, s.opts.Logger, "invalid auth token")
	return mvcc.InvalidCaller, ix, nil
}

// presumedCaller returns the user that a call would have if authentication were on, or nil if that is unknown. A call that lasts
// needs this user, because authentication may be turned on meanwhile.
func (s *Server) presumedCaller(ctx context.Context) *mvcc.Caller {
	if c := s.opts.Passes.Caller(ctx); c != nil {
		return c
	}
	if _, shown := tokenOf(ctx); shown {
		return nil // the token would decide, and cannot be checked now
	}
	return s.byCertificate(ctx)
}

// tokenOf returns the token that a client sent, either in gRPC's metadata or in the Authorization header of the JSON API.
func tokenOf(ctx context.Context) (token string, shown bool) {
	for _, key := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if tokens := metadata.ValueFromIncomingContext(ctx, key); len(tokens) > 0 {
			return strings.TrimPrefix(tokens[0], "Bearer "), true
		}
	}
	return "", false
}

// byCertificate returns the user whose name is the Common Name in the client's certificate. It returns nil if the
// client has no verified certificate, if ClientCertAuth is off, or if the call arrived on the peer port.
func (s *Server) byCertificate(ctx context.Context) *mvcc.Caller {
	if !s.opts.ClientCertAuth {
		return nil
	}
	if name, ok := s.commonName(ctx); ok {
		return &mvcc.Caller{User: name}
	}
	return nil
}

// withCertificate adds the name in the client's verified certificate to ctx, for the history. On the peer port it returns ctx as it is:
// a forwarded call already carries the name of its client.
func (s *Server) withCertificate(ctx context.Context) context.Context {
	if name, _ := s.commonName(ctx); name != "" {
		return sqllog.WithCertificate(ctx, strings.ToValidUTF8(clipped(name), ""))
	}
	return ctx
}

// commonName returns the Common Name in the client's certificate. It returns false if the client has no verified certificate, or if the
// call arrived on the peer port.
func (s *Server) commonName(ctx context.Context) (string, bool) {
	p, ok := peer.FromContext(ctx)
	if !ok || s.opts.ForMembers {
		return "", false
	}
	tls, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return "", false
	}
	for _, chain := range tls.State.VerifiedChains {
		if len(chain) > 0 {
			return chain[0].Subject.CommonName, true
		}
	}
	return "", false
}
