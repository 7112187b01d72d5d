package etcdv3

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"runtime"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// authServer manages users and roles, and logs users in. The store gets only the hash of a password. As in etcd, alarms do not
// block these requests. Unlike in etcd, the quota refuses those that add data beyond freeAuthBytes.
type authServer struct {
	*Server
	pb.UnsafeAuthServer
}

// current returns the store's state (an mvcc.Index) for a linearizable read, and a response header with the revision of that state.
func (s *authServer) current(ctx context.Context, request proto.Message) (*mvcc.Index, *pb.ResponseHeader, error) {
	// etcd sends these reads through its Raft log, so the size limit of writes applies to these reads too.
	if _, err := s.checkSize(request); err != nil {
		return nil, nil, err
	}
	ix, err := s.opts.Store.Linearizable(ctx)
	if err != nil {
		return nil, nil, grpcError(err)
	}
	return ix, s.fill(&pb.ResponseHeader{Revision: ix.Rev}), nil
}

// freeAuthBytes is the size of users and roles that even a full store takes, so that it can still be closed to strangers.
const freeAuthBytes = 1 << 20

// added is like committed, for a request that makes the store grow.
func added[R interface{ GetHeader() *pb.ResponseHeader }](ctx context.Context, s *Server, request proto.Message) (none R, _ error) {
	s.scrubOldRoles(ctx)
	if size := kvOverhead + proto.Size(request); s.opts.Share != nil || s.opts.Store.Index().AuthExceeds(freeAuthBytes-size) {
		if err := s.checkQuota(ctx, otherGrowth(size)); err != nil {
			return none, err
		}
	}
	return committed[R](ctx, s, request)
}

// hash returns the base64-encoded bcrypt hash of a password.
func (s *authServer) hash(ctx context.Context, user, password string) (string, error) {
	hashed, err := s.passwords.hash(ctx, user, password, int(s.opts.BcryptCost))
	if _, ok := status.FromError(err); !ok {
		err = status.Error(codes.Unknown, err.Error())
	}
	return base64.StdEncoding.EncodeToString(hashed), err
}

func (s *authServer) AuthStatus(ctx context.Context, r *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	ix, header, err := s.current(ctx, r)
	if err != nil {
		return nil, err
	}
	return &pb.AuthStatusResponse{Header: header, Enabled: ix.AuthEnabled(), AuthRevision: uint64(ix.AuthRev)}, nil
}

// AuthEnable turns authentication on. If it was off, the store gets a new signing key for tokens, so older tokens become invalid.
func (s *authServer) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	resp, err := s.opts.Store.Do(ctx, mvcc.NewEnableAuth(), 0)
	if err != nil {
		return nil, grpcError(err)
	}
	enabled := resp.(*pb.AuthEnableResponse)
	s.fill(enabled.Header)
	return enabled, nil
}

func (s *authServer) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	resp, err := s.opts.Store.Do(ctx, &mvcc.DisableAuth{}, 0)
	if err != nil {
		return nil, grpcError(err)
	}
	disabled := resp.(*pb.AuthDisableResponse)
	s.fill(disabled.Header)
	return disabled, nil
}

// errNoPassword is etcd's answer if a user without a password tries to log in with one.
var errNoPassword = status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")

// Authenticate checks a password and returns a token. Refusing an unknown user takes as long as refusing a wrong password.
func (s *authServer) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	ix, header, err := s.current(ctx, &pb.AuthenticateRequest{Name: r.Name})
	if err != nil {
		return nil, err
	}
	if !ix.AuthEnabled() {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	u := ix.User(r.Name)
	if u != nil && u.Options.GetNoPassword() {
		return nil, s.refuseLogin(ctx, r.Name, errNoPassword)
	}
	compared := u
	if u == nil {
		compared = ix.User(mvcc.RootName) // compare with root's hash, only so that the refusal takes the usual time
	}
	if compared == nil {
		return nil, s.refuseLogin(ctx, r.Name, rpctypes.ErrGRPCAuthFailed) // a restored store may lack root
	}
	right, err := s.passwords.matches(ctx, r.Name, r.Password, compared.Password)
	if err != nil {
		return nil, err
	}
	// Unlike etcd, the server refuses the empty password. bcrypt cannot tell it from one whose first 72 bytes are zeros.
	empty := strings.Trim(r.Password[:min(len(r.Password), 72)], "\x00") == ""
	if !right || u == nil || empty {
		return nil, s.refuseLogin(ctx, r.Name, rpctypes.ErrGRPCAuthFailed)
	}
	// The password may have changed during the check. That is safe. The token is issued from ix, the state before the change,
	// so the change makes the token invalid.
	token, err := s.opts.Tokens.Issue(ix, u)
	if err != nil {
		return nil, status.Error(codes.Unknown, err.Error())
	}
	return &pb.AuthenticateResponse{Header: header, Token: token}, nil
}

// UserAdd must not change its request, which is tried again if this server loses the leadership meanwhile. Only the hash reaches the store.
func (s *authServer) UserAdd(ctx context.Context, r *pb.AuthUserAddRequest) (_ *pb.AuthUserAddResponse, err error) {
	hashed := &pb.AuthUserAddRequest{Name: r.Name, Options: r.Options, HashedPassword: r.HashedPassword}
	if r.Options.GetNoPassword() {
		_, err = s.checkSize(r) // the unused password counts towards the size, as in etcd
	} else {
		hashed.HashedPassword, err = s.hash(ctx, r.Name, r.Password)
	}
	if err != nil {
		return nil, err
	}
	return added[*pb.AuthUserAddResponse](ctx, s.Server, hashed)
}

// UserChangePassword accepts either a password or its hash, as etcd does. Like UserAdd, it must not change its request.
func (s *authServer) UserChangePassword(ctx context.Context, r *pb.AuthUserChangePasswordRequest) (*pb.AuthUserChangePasswordResponse, error) {
	if r.Password != "" {
		hash, err := s.hash(ctx, r.Name, r.Password)
		if err != nil {
			return nil, err
		}
		r = &pb.AuthUserChangePasswordRequest{Name: r.Name, HashedPassword: hash}
	}
	if len(r.HashedPassword) > kvOverhead { // a full store must still let its users change their passwords, but this is no hash
		return added[*pb.AuthUserChangePasswordResponse](ctx, s.Server, r)
	}
	return committed[*pb.AuthUserChangePasswordResponse](ctx, s.Server, r)
}

func (s *authServer) UserDelete(ctx context.Context, r *pb.AuthUserDeleteRequest) (*pb.AuthUserDeleteResponse, error) {
	return committed[*pb.AuthUserDeleteResponse](ctx, s.Server, r)
}

func (s *authServer) UserGrantRole(ctx context.Context, r *pb.AuthUserGrantRoleRequest) (*pb.AuthUserGrantRoleResponse, error) {
	return added[*pb.AuthUserGrantRoleResponse](ctx, s.Server, r)
}

func (s *authServer) UserRevokeRole(ctx context.Context, r *pb.AuthUserRevokeRoleRequest) (*pb.AuthUserRevokeRoleResponse, error) {
	return committed[*pb.AuthUserRevokeRoleResponse](ctx, s.Server, r)
}

func (s *authServer) UserGet(ctx context.Context, r *pb.AuthUserGetRequest) (*pb.AuthUserGetResponse, error) {
	ix, header, err := s.current(ctx, r)
	if err != nil {
		return nil, err
	}
	caller := sqllog.CallerOf(ctx)
	if caller == nil {
		caller = new(mvcc.Caller) // as in etcd, a client that has not logged in counts as the user with the empty name
	}
	if err := ix.CheckRoot(caller); err != nil && (caller.User != r.Name || errors.Is(err, mvcc.ErrInvalidAuthToken)) {
		return nil, grpcError(err)
	}
	u := ix.User(r.Name)
	if u == nil {
		return nil, rpctypes.ErrGRPCUserNotFound
	}
	return &pb.AuthUserGetResponse{Header: header, Roles: u.Roles}, nil
}

func (s *authServer) UserList(ctx context.Context, r *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	ix, header, err := s.current(ctx, r)
	if err != nil {
		return nil, err
	}
	resp := &pb.AuthUserListResponse{Header: header}
	for name := range ix.Users() {
		resp.Users = append(resp.Users, name)
	}
	return resp, nil
}

func (s *authServer) RoleAdd(ctx context.Context, r *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	return added[*pb.AuthRoleAddResponse](ctx, s.Server, r)
}

func (s *authServer) RoleDelete(ctx context.Context, r *pb.AuthRoleDeleteRequest) (*pb.AuthRoleDeleteResponse, error) {
	return committed[*pb.AuthRoleDeleteResponse](ctx, s.Server, r)
}

func (s *authServer) RoleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest) (*pb.AuthRoleGrantPermissionResponse, error) {
	return added[*pb.AuthRoleGrantPermissionResponse](ctx, s.Server, r)
}

func (s *authServer) RoleRevokePermission(ctx context.Context, r *pb.AuthRoleRevokePermissionRequest) (*pb.AuthRoleRevokePermissionResponse, error) {
	s.scrubOldRoles(ctx)
	return committed[*pb.AuthRoleRevokePermissionResponse](ctx, s.Server, r)
}

func hasRole(ix *mvcc.Index, c *mvcc.Caller, role string) bool {
	if c == nil {
		return false
	}
	u := ix.User(c.User)
	return u != nil && u.Has(role)
}

// RoleGet reports full permissions for the role root, whatever was granted to it.
func (s *authServer) RoleGet(ctx context.Context, r *pb.AuthRoleGetRequest) (*pb.AuthRoleGetResponse, error) {
	ix, header, err := s.current(ctx, r)
	if err != nil {
		return nil, err
	}
	if err := ix.CheckRoot(sqllog.CallerOf(ctx)); err != nil && !hasRole(ix, sqllog.CallerOf(ctx), r.Role) {
		return nil, grpcError(err)
	}
	role := ix.Role(r.Role)
	switch {
	case role == nil:
		return nil, rpctypes.ErrGRPCRoleNotFound
	case r.Role == mvcc.RootName:
		all := &authpb.Permission{PermType: authpb.Permission_READWRITE, RangeEnd: []byte{0}}
		return &pb.AuthRoleGetResponse{Header: header, Perm: []*authpb.Permission{all}}, nil
	}
	return &pb.AuthRoleGetResponse{Header: header, Perm: role.KeyPermission}, nil
}

func (s *authServer) RoleList(ctx context.Context, r *pb.AuthRoleListRequest) (*pb.AuthRoleListResponse, error) {
	ix, header, err := s.current(ctx, r)
	if err != nil {
		return nil, err
	}
	resp := &pb.AuthRoleListResponse{Header: header}
	for name := range ix.Roles() {
		resp.Roles = append(resp.Roles, name)
	}
	return resp, nil
}

// passwords hashes and verifies passwords. Each operation uses a CPU for tens of milliseconds. So a queue limits how many
// operations run at once, which keeps one CPU free for other work. Each user has only one place in the queue. This stops
// a user with many concurrent logins from delaying other users.
//
// Each user's last correct password is cached, because etcdctl logs in for each command. The cache holds only an HMAC, whose key
// never leaves the process.
type passwords struct {
	turns chan struct{}
	key   [32]byte
	// These two are set with Shared.Share.
	fair    *slots
	maxCost int

	mu    sync.Mutex
	users map[string]*userQueue
	right map[string]code
}

// userQueue holds the waiting logins of one user. Only one of them at a time enters the shared queue.
type userQueue struct {
	taken   chan struct{}
	waiting int
}

type code [sha256.Size]byte

// maxCodes bounds the cache of correct passwords. A full cache is cleared.
const maxCodes = 10_000

func newPasswords() *passwords {
	p := &passwords{turns: make(chan struct{}, max(runtime.GOMAXPROCS(0)-1, 1)), users: map[string]*userQueue{}, right: map[string]code{}}
	_, _ = rand.Read(p.key[:]) // it never fails
	return p
}

func (p *passwords) turn(ctx context.Context, user string, fn func()) error {
	p.mu.Lock()
	own := p.users[user]
	if own == nil {
		own = &userQueue{taken: make(chan struct{}, 1)}
		p.users[user] = own
	}
	own.waiting++
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if own.waiting--; own.waiting == 0 {
			delete(p.users, user)
		}
	}()
	if p.fair != nil {
		return within(ctx, fn, own.taken, p.fair.own, p.fair.shared)
	}
	return within(ctx, fn, own.taken, p.turns)
}

// hash returns the hash of a user's new password. The returned errors do not contain the password.
func (p *passwords) hash(ctx context.Context, user, password string, cost int) (hashed []byte, err error) {
	if terr := p.turn(ctx, user, func() { hashed, err = bcrypt.GenerateFromPassword([]byte(password), cost) }); terr != nil {
		return nil, terr
	}
	return hashed, err
}

func (p *passwords) matches(ctx context.Context, user, password string, hash []byte) (right bool, err error) {
	h := hmac.New(sha256.New, p.key[:])
	h.Write(hash) // the hash has a fixed length, so no separator is needed
	h.Write([]byte(password))
	sum := code(h.Sum(nil))
	p.mu.Lock()
	known, ok := p.right[user]
	p.mu.Unlock()
	if ok && hmac.Equal(known[:], sum[:]) {
		return true, nil
	}
	if cost, _ := bcrypt.Cost(hash); p.fair != nil && cost > p.maxCost {
		return false, status.Errorf(codes.FailedPrecondition,
			"keelson: this user's password was hashed with cost %d, and this host checks up to %d: set the password again, or raise the host's --bcrypt-cost", cost, p.maxCost)
	}
	err = p.turn(ctx, user, func() { right = bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil })
	if right {
		p.mu.Lock()
		defer p.mu.Unlock()
		if len(p.right) >= maxCodes {
			clear(p.right)
		}
		p.right[user] = sum
	}
	return right, err
}
