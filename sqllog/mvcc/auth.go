package mvcc

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"iter"
	"slices"
	"sort"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// RootName is the name of the user and of the role that may do everything.
const RootName = "root"

// maxName is the maximum length of a user or role name, in bytes. A longer name does not fit etcd's file format: etcd would stop, and
// could not restart.
const maxName = 32768

// AuthChange describes the latest change of a user or role.
type AuthChange struct {
	// AuthRev is the auth revision after the change.
	AuthRev int64
	// Removed means that the change deleted the user or role. An index never holds a removed user or role.
	Removed bool

	position int64
}

func (c AuthChange) removal() AuthChange {
	c.Removed = true
	return c
}

// User is a user of the Auth API. It is immutable. Its password is a hash, and is never shown.
type User struct {
	*authpb.User
	AuthChange
}

// Role is a role of the Auth API. It is immutable.
type Role struct {
	*authpb.Role
	AuthChange
}

func (*User) weight() int { return 1 }
func (*Role) weight() int { return 1 }

// Authentication says whether users must log in. It is immutable.
type Authentication struct {
	Enabled bool
	// Key signs tokens. A restore leaves it empty. The first server that starts afterwards sets a new key.
	Key []byte
	AuthChange
}

// Has reports whether the user has been granted a role.
func (u *User) Has(role string) bool {
	_, found := slices.BinarySearch(u.Roles, role)
	return found
}

// User returns the user with this name, or nil.
func (ix *Index) User(name string) *User {
	u, _ := ix.users.get(name)
	return u
}

// Users yields every user, sorted by name.
func (ix *Index) Users() iter.Seq2[string, *User] { return ix.users.all(Everything) }

// Role returns the role with this name, or nil.
func (ix *Index) Role(name string) *Role {
	r, _ := ix.roles.get(name)
	return r
}

// Roles yields every role, sorted by name.
func (ix *Index) Roles() iter.Seq2[string, *Role] { return ix.roles.all(Everything) }

// AuthExceeds reports whether the users and roles have more than so many bytes together.
func (ix *Index) AuthExceeds(bytes int) bool {
	for _, u := range ix.Users() {
		if bytes -= proto.Size(u.User); bytes < 0 {
			return true
		}
	}
	for _, r := range ix.Roles() {
		if bytes -= proto.Size(r.Role); bytes < 0 {
			return true
		}
	}
	return bytes < 0
}

func (b *Builder) applyUser(u *User) {
	name := string(u.Name)
	if old := b.ix.User(name); old != nil {
		b.discard(old.position)
	}
	if u.Removed {
		b.ix.users = b.ix.users.del(b.own, name)
	} else {
		b.ix.users = b.ix.users.set(b.own, name, u)
	}
	b.advanceAuth(u.AuthChange)
}

func (b *Builder) applyRole(r *Role) {
	name := string(r.Name)
	if old := b.ix.Role(name); old != nil {
		b.discard(old.position)
	}
	if r.Removed {
		b.ix.roles = b.ix.roles.del(b.own, name)
	} else {
		b.ix.roles = b.ix.roles.set(b.own, name, r)
	}
	b.advanceAuth(r.AuthChange)
}

func (b *Builder) applyAuthentication(a *Authentication) {
	if old := b.ix.auth; old != nil {
		b.discard(old.position)
	}
	b.ix.auth = nil
	if a.Enabled {
		b.ix.auth = a
	}
	b.advanceAuth(a.AuthChange)
}

// advanceAuth raises the auth revision to c.AuthRev. If the change is a removal, its entry is the only record of the new auth revision.
// So that entry must stay in the log until the next auth change (invariant I11).
func (b *Builder) advanceAuth(c AuthChange) {
	if b.ix.authRemoval != 0 {
		b.discard(b.ix.authRemoval)
	}
	b.ix.AuthRev, b.ix.authRemoval = max(b.ix.AuthRev, c.AuthRev), 0
	b.ix.rights = new(rightsCache)
	if b.authAt == 0 {
		b.authAt = b.ix.Rev
	}
	if c.Removed {
		b.ix.authRemoval = c.position
	}
}

// EnableAuth turns authentication on. If authentication is already on but has no token key, the request sets the key.
type EnableAuth struct{ TokenKey []byte }

// FirstRoot is an internal request that turns authentication on. It first creates the user root and the role root, as far as they
// are missing. An existing user keeps its password. The request does nothing if authentication is on. The response is nil.
type FirstRoot struct {
	EnableAuth
	// Hash is the hash of the password.
	Hash []byte
}

// NewEnableAuth returns an EnableAuth request with a new random token key.
func NewEnableAuth() *EnableAuth {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // it never fails
	return &EnableAuth{TokenKey: key}
}

// DisableAuth turns authentication off, which invalidates all tokens.
type DisableAuth struct{}

// auth evaluates a change of users or roles. Every change, even setting the same password again, raises the auth revision by 1.
func (ev *evaluator) auth(request any) (resp any, err error) {
	switch r := request.(type) {
	case *EnableAuth:
		resp, err = &pb.AuthEnableResponse{Header: ev.header()}, ev.enableAuth(r)
	case *FirstRoot:
		err = ev.firstRoot(r)
	case *DisableAuth:
		ev.disableAuth()
		resp = &pb.AuthDisableResponse{Header: ev.header()}
	case *pb.AuthUserAddRequest:
		resp, err = &pb.AuthUserAddResponse{Header: ev.header()}, ev.userAdd(r)
	case *pb.AuthUserDeleteRequest:
		resp, err = &pb.AuthUserDeleteResponse{Header: ev.header()}, ev.userDelete(r)
	case *pb.AuthUserChangePasswordRequest:
		resp, err = &pb.AuthUserChangePasswordResponse{Header: ev.header()}, ev.userChangePassword(r)
	case *pb.AuthUserGrantRoleRequest:
		resp, err = &pb.AuthUserGrantRoleResponse{Header: ev.header()}, ev.userGrantRole(r)
	case *pb.AuthUserRevokeRoleRequest:
		resp, err = &pb.AuthUserRevokeRoleResponse{Header: ev.header()}, ev.userRevokeRole(r)
	case *pb.AuthRoleAddRequest:
		resp, err = &pb.AuthRoleAddResponse{Header: ev.header()}, ev.roleAdd(r)
	case *pb.AuthRoleDeleteRequest:
		resp, err = &pb.AuthRoleDeleteResponse{Header: ev.header()}, ev.roleDelete(r)
	case *pb.AuthRoleGrantPermissionRequest:
		resp, err = &pb.AuthRoleGrantPermissionResponse{Header: ev.header()}, ev.roleGrantPermission(r)
	case *pb.AuthRoleRevokePermissionRequest:
		resp, err = &pb.AuthRoleRevokePermissionResponse{Header: ev.header()}, ev.roleRevokePermission(r)
	default:
		panic(fmt.Sprintf("mvcc: request of type %T", request))
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

func (ev *evaluator) enableAuth(r *EnableAuth) error {
	if ev.b.ix.AuthEnabled() && len(ev.b.ix.auth.Key) > 0 {
		return nil
	}
	root := ev.b.ix.User(RootName)
	switch {
	case ev.b.ix.AuthEnabled():
	case root == nil:
		return ErrNoRootUser
	case !root.Has(RootName):
		return ErrNoRootRole
	}
	// Unlike all other auth changes, turning authentication on does not raise the auth revision. etcd does the same.
	ev.writeAuthentication(&Authentication{Enabled: true, Key: r.TokenKey, AuthChange: AuthChange{AuthRev: ev.b.ix.AuthRev}})
	return nil
}

func (ev *evaluator) firstRoot(r *FirstRoot) error {
	if ev.b.ix.AuthEnabled() {
		return nil
	}
	if ev.b.ix.Role(RootName) == nil {
		if err := ev.writeRole(&authpb.Role{Name: []byte(RootName)}, ev.nextAuth()); err != nil {
			return err
		}
	}
	var err error
	if ev.b.ix.User(RootName) == nil {
		err = ev.writeUser(&authpb.User{Name: []byte(RootName), Password: r.Hash, Roles: []string{RootName}, Options: new(authpb.UserAddOptions)}, ev.nextAuth())
	} else {
		err = ev.userGrantRole(&pb.AuthUserGrantRoleRequest{User: RootName, Role: RootName})
	}
	if err != nil {
		return err
	}
	return ev.enableAuth(&r.EnableAuth)
}

func (ev *evaluator) disableAuth() {
	if ev.b.ix.AuthEnabled() {
		ev.writeAuthentication(&Authentication{AuthChange: ev.nextAuth().removal()})
	}
}

func (ev *evaluator) writeAuthentication(a *Authentication) {
	a.position = ev.b.emit(KindAuth, encodeAuthentication(a), nil)
	ev.b.applyAuthentication(a)
}

// protected reports whether a user or role must not be deleted. Root must stay while authentication is on, because root is needed
// to turn authentication off.
func (ev *evaluator) protected(name string) bool { return name == RootName && ev.b.ix.AuthEnabled() }

func (ev *evaluator) nextAuth() AuthChange { return AuthChange{AuthRev: ev.b.ix.AuthRev + 1} }

func (ev *evaluator) writeUser(u *authpb.User, c AuthChange) error {
	meta, err := encodeAuth(c, u)
	if err != nil {
		return err
	}
	c.position = ev.b.emit(KindUser, meta, nil)
	ev.b.applyUser(&User{u, c})
	return nil
}

func (ev *evaluator) writeRole(r *authpb.Role, c AuthChange) error {
	meta, err := encodeAuth(c, r)
	if err != nil {
		return err
	}
	c.position = ev.b.emit(KindRole, meta, nil)
	ev.b.applyRole(&Role{r, c})
	return nil
}

// passwordOf returns the password hash to store for a user with these options.
func passwordOf(options *authpb.UserAddOptions, hashed string) ([]byte, error) {
	if options.GetNoPassword() {
		return nil, nil
	}
	password, err := base64.StdEncoding.DecodeString(hashed)
	if err != nil {
		return nil, ErrBadPassword
	}
	return password, nil
}

func (ev *evaluator) userAdd(r *pb.AuthUserAddRequest) error {
	switch {
	case r.Name == "":
		return ErrUserEmpty
	case len(r.Name) > maxName:
		return ErrNameTooLong
	case ev.b.ix.User(r.Name) != nil:
		return ErrUserExists
	}
	password, err := passwordOf(r.Options, r.HashedPassword)
	if err != nil {
		return err
	}
	options := &authpb.UserAddOptions{NoPassword: r.Options.GetNoPassword()}
	return ev.writeUser(&authpb.User{Name: []byte(r.Name), Password: password, Options: options}, ev.nextAuth())
}

func (ev *evaluator) userDelete(r *pb.AuthUserDeleteRequest) error {
	if ev.protected(r.Name) {
		return ErrInvalidAuthMgmt
	}
	if ev.b.ix.User(r.Name) == nil {
		return ErrUserNotFound
	}
	return ev.writeUser(&authpb.User{Name: []byte(r.Name)}, ev.nextAuth().removal())
}

func (ev *evaluator) userChangePassword(r *pb.AuthUserChangePasswordRequest) error {
	u := ev.b.ix.User(r.Name)
	if u == nil {
		return ErrUserNotFound
	}
	password, err := passwordOf(u.Options, r.HashedPassword)
	if err != nil {
		return err
	}
	return ev.writeUser(&authpb.User{Name: u.Name, Password: password, Roles: u.Roles, Options: u.Options}, ev.nextAuth())
}

func (u *User) withRoles(roles []string) *authpb.User {
	return &authpb.User{Name: u.Name, Password: u.Password, Roles: roles, Options: u.Options}
}

func (ev *evaluator) userGrantRole(r *pb.AuthUserGrantRoleRequest) error {
	u := ev.b.ix.User(r.User)
	switch {
	case u == nil:
		return ErrUserNotFound
	case r.Role != RootName && ev.b.ix.Role(r.Role) == nil:
		return ErrRoleNotFound
	case u.Has(r.Role):
		return nil
	}
	i := sort.SearchStrings(u.Roles, r.Role)
	return ev.writeUser(u.withRoles(slices.Insert(slices.Clone(u.Roles), i, r.Role)), ev.nextAuth())
}

func (ev *evaluator) userRevokeRole(r *pb.AuthUserRevokeRoleRequest) error {
	if ev.protected(r.Name) && r.Role == RootName {
		return ErrInvalidAuthMgmt
	}
	u := ev.b.ix.User(r.Name)
	switch {
	case u == nil:
		return ErrUserNotFound
	case !u.Has(r.Role):
		return ErrRoleNotGranted
	}
	return ev.writeUser(u.without(r.Role), ev.nextAuth())
}

func (u *User) without(role string) *authpb.User {
	return u.withRoles(slices.DeleteFunc(slices.Clone(u.Roles), func(r string) bool { return r == role }))
}

func (ev *evaluator) roleAdd(r *pb.AuthRoleAddRequest) error {
	switch {
	case r.Name == "":
		return ErrRoleEmpty
	case len(r.Name) > maxName:
		return ErrNameTooLong
	case ev.b.ix.Role(r.Name) != nil:
		return ErrRoleExists
	}
	return ev.writeRole(&authpb.Role{Name: []byte(r.Name)}, ev.nextAuth())
}

// roleDelete also revokes the role from all users, in the same auth revision.
func (ev *evaluator) roleDelete(r *pb.AuthRoleDeleteRequest) error {
	if ev.protected(r.Role) {
		return ErrInvalidAuthMgmt
	}
	if ev.b.ix.Role(r.Role) == nil {
		return ErrRoleNotFound
	}
	var holders []*User
	for _, u := range ev.b.ix.Users() {
		if u.Has(r.Role) {
			holders = append(holders, u)
		}
	}
	c := ev.nextAuth()
	if err := ev.writeRole(&authpb.Role{Name: []byte(r.Role)}, c.removal()); err != nil {
		return err
	}
	for _, u := range holders {
		if err := ev.writeUser(u.without(r.Role), c); err != nil {
			return err
		}
	}
	return nil
}

// validRange reports whether p covers a single key, a non-empty range, or a range without an end.
func validRange(p *authpb.Permission) bool {
	switch {
	case len(p.Key) == 0:
		return false
	case len(p.RangeEnd) == 0, bytes.Equal(p.RangeEnd, []byte{0}):
		return true
	}
	return bytes.Compare(p.Key, p.RangeEnd) < 0
}

type byKey []*authpb.Permission

func (ps byKey) Len() int           { return len(ps) }
func (ps byKey) Less(i, j int) bool { return bytes.Compare(ps[i].Key, ps[j].Key) < 0 }
func (ps byKey) Swap(i, j int)      { ps[i], ps[j] = ps[j], ps[i] }

// roleGrantPermission copies two quirks of etcd that clients can see:
//   - The new permission is compared only with the first old permission that has the same start key. So a grant may add a duplicate
//     instead of replacing a permission.
//   - The permissions are sorted with an unstable sort.
func (ev *evaluator) roleGrantPermission(r *pb.AuthRoleGrantPermissionRequest) error {
	switch {
	case r.Perm == nil:
		return ErrPermissionNotGiven
	case !validRange(r.Perm):
		return ErrInvalidAuthMgmt
	}
	role := ev.b.ix.Role(r.Name)
	if role == nil {
		return ErrRoleNotFound
	}
	granted := &authpb.Permission{PermType: r.Perm.PermType, Key: r.Perm.Key, RangeEnd: r.Perm.RangeEnd}
	perms := byKey(slices.Clone(role.KeyPermission))
	i := sort.Search(len(perms), func(i int) bool { return bytes.Compare(perms[i].Key, granted.Key) >= 0 })
	if i < len(perms) && sameRange(perms[i], granted.Key, granted.RangeEnd) {
		perms[i] = granted
	} else {
		perms = append(perms, granted)
		sort.Sort(perms)
	}
	return ev.writeRole(&authpb.Role{Name: role.Name, KeyPermission: perms}, ev.nextAuth())
}

func sameRange(p *authpb.Permission, key, rangeEnd []byte) bool {
	return bytes.Equal(p.Key, key) && bytes.Equal(p.RangeEnd, rangeEnd)
}

func (ev *evaluator) roleRevokePermission(r *pb.AuthRoleRevokePermissionRequest) error {
	role := ev.b.ix.Role(r.Role)
	if role == nil {
		return ErrRoleNotFound
	}
	left := slices.DeleteFunc(slices.Clone(role.KeyPermission), func(p *authpb.Permission) bool {
		return sameRange(p, r.Key, r.RangeEnd)
	})
	if len(left) == len(role.KeyPermission) {
		return ErrPermissionNotGranted
	}
	return ev.writeRole(&authpb.Role{Name: role.Name, KeyPermission: left}, ev.nextAuth())
}
