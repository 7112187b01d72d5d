package mvcc

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Caller is the user who makes a request. The zero Caller has no rights.
type Caller struct {
	// User is the name of the user.
	User string
	// Password is the user's password hash at the time of the login, or nil if the login used no password. The login becomes invalid
	// when the user's password changes.
	Password []byte
	// LoginRev is the auth revision at the time of the login. If it is above 0, the caller must log in again after each change of users
	// or roles.
	LoginRev int64

	server  bool
	invalid bool
}

// ServerItself is the caller of the server's internal requests. It may do everything.
var ServerItself = &Caller{server: true}

// InvalidCaller is a client with an invalid token. While authentication is on, its requests get ErrInvalidAuthToken.
var InvalidCaller = &Caller{invalid: true}

// AuthEnabled reports whether users must log in.
func (ix *Index) AuthEnabled() bool { return ix.auth != nil }

// TokenKey returns the key that signs the tokens of this store. The key is empty if authentication is off. It is also empty after a
// restore, until the first server starts.
func (ix *Index) TokenKey() []byte {
	if !ix.AuthEnabled() {
		return nil
	}
	return ix.auth.Key
}

// CheckCaller returns an error if c is nil, is InvalidCaller, or has an outdated Caller.Password. It ignores Caller.LoginRev. If the login
// used no password, the user does not have to exist. While authentication is off, CheckCaller always returns nil.
func (ix *Index) CheckCaller(c *Caller) error {
	if !ix.AuthEnabled() {
		return nil
	}
	_, err := ix.user(c)
	return err
}

// user looks up the caller's User. It returns nil, nil for the server itself, and for an unknown user whose Caller.Password is nil.
func (ix *Index) user(c *Caller) (*User, error) {
	switch {
	case c == nil:
		return nil, ErrUserEmpty
	case c.server:
		return nil, nil
	case c.invalid:
		return nil, ErrInvalidAuthToken
	}
	u := ix.User(c.User)
	if c.Password != nil && (u == nil || !bytes.Equal(u.Password, c.Password)) {
		return nil, ErrInvalidAuthToken
	}
	return u, nil
}

// CheckRead returns nil if the caller may read every key of the range, and an error otherwise.
func (ix *Index) CheckRead(c *Caller, keys Range) error {
	return ix.checkKeys(c, func(r *rights) bool { return r.read.cover(keys) })
}

// CheckWrite returns nil if the caller may write every key of the range, and an error otherwise.
func (ix *Index) CheckWrite(c *Caller, keys Range) error {
	return ix.checkKeys(c, func(r *rights) bool { return r.write.cover(keys) })
}

// CheckReadLease returns an error unless the caller may read all keys of a lease. If the lease has no keys, any user may read it.
func (ix *Index) CheckReadLease(c *Caller, l *Lease) error {
	if l.keys.total() == 0 {
		return ix.CheckCaller(c)
	}
	return ix.checkKeys(c, func(r *rights) bool { return r.read.coverLease(l) })
}

// CheckWriteLease is like CheckReadLease, but checks the permission to write.
func (ix *Index) CheckWriteLease(c *Caller, l *Lease) error {
	if l.keys.total() == 0 {
		return ix.CheckCaller(c)
	}
	return ix.checkKeys(c, func(r *rights) bool { return r.write.coverLease(l) })
}

func (ix *Index) checkKeys(c *Caller, permits func(*rights) bool) error {
	if !ix.AuthEnabled() || c != nil && c.server {
		return nil
	}
	u, err := ix.user(c)
	switch {
	case err != nil:
		return err
	case c.LoginRev > 0 && c.LoginRev != ix.AuthRev: // LoginRev can be higher after a restore
		return ErrAuthOldRevision
	case u == nil:
		return ErrPermissionDenied
	case u.Has(RootName), permits(ix.rightsOf(u)):
		return nil
	}
	return ErrPermissionDenied
}

// Readable returns a function that reports whether the caller may read a key. The function is nil if all keys are readable.
// Readable returns an error if no key is readable.
func (ix *Index) Readable(c *Caller) (func(key string) bool, error) {
	var read ranges
	switch err := ix.checkKeys(c, func(r *rights) bool { read = r.read; return r.read.cover(Everything) }); {
	case err == nil:
		return nil, nil
	case errors.Is(err, ErrPermissionDenied) && len(read) > 0:
		return func(key string) bool { return read.cover(NewRange([]byte(key), nil)) }, nil
	default:
		return nil, err
	}
}

// CheckRoot returns an error if a caller does not have the role root.
func (ix *Index) CheckRoot(c *Caller) error {
	if !ix.AuthEnabled() || c != nil && c.server {
		return nil
	}
	u, err := ix.user(c)
	switch {
	case err != nil:
		return err
	case u == nil && c.User == "":
		return ErrUserEmpty
	case u == nil:
		return ErrUserNotFound
	case !u.Has(RootName):
		return ErrPermissionDenied
	}
	return nil
}

// user returns the user name that the log records for the request's changes, or "" if there is no user.
func (ev *evaluator) user() string {
	if !ev.b.ix.AuthEnabled() || ev.caller == nil {
		return ""
	}
	return ev.caller.User
}

// permit returns an error if the caller lacks permission for the request. It uses the state just before the request, so a write cannot race
// with a change of roles. Internal requests are always permitted, except that Quota, EnableAuth and DisableAuth need the role root.
func (ev *evaluator) permit(request any) error {
	ix := &ev.b.ix
	if !ix.AuthEnabled() {
		return nil
	}
	switch r := request.(type) {
	case *pb.PutRequest:
		return ev.permitPut(r)
	case *pb.DeleteRangeRequest:
		return ev.permitDelete(r)
	case *pb.TxnRequest:
		// If the client sent a token, check that it is valid. Do not require one here: a transaction without keys needs no user.
		if ev.caller != nil {
			if err := ix.checkKeys(ev.caller, func(*rights) bool { return true }); err != nil {
				return err
			}
		}
		return ev.permitTxn(r)
	case *pb.LeaseGrantRequest:
		return ix.CheckCaller(ev.caller)
	case *pb.LeaseRevokeRequest:
		if err := ix.CheckCaller(ev.caller); err != nil {
			return err
		}
		return ev.permitLease(r.ID)
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return ix.CheckCaller(ev.caller)
		}
		return ix.CheckRoot(ev.caller)
	case *Checkpoint, *Expire, *Renew, *Barrier, *Identity, *Inventory, *SwapTrust, *WantedSize, *Resize, *Rest, *Mirror,
		*Member, *Founding, *Bootstrap, *AddMember, *RemoveMember, *PromoteMember, *UpdateMember, *PublishMember:
		return nil
	}
	return ix.CheckRoot(ev.caller)
}

func (ev *evaluator) permitPut(r *pb.PutRequest) error {
	key := NewRange(r.Key, nil)
	if err := ev.b.ix.CheckWrite(ev.caller, key); err != nil {
		return err
	}
	// To attach a key to a lease, the caller must be allowed to revoke that lease.
	if err := ev.permitLease(r.Lease); err != nil || !r.PrevKv {
		return err
	}
	return ev.b.ix.CheckRead(ev.caller, key)
}

func (ev *evaluator) permitLease(id int64) error {
	l := ev.b.ix.Lease(id)
	if l == nil {
		return nil
	}
	return ev.b.ix.CheckWriteLease(ev.caller, l)
}

func (ev *evaluator) permitDelete(r *pb.DeleteRangeRequest) error {
	keys := NewRange(r.Key, r.RangeEnd)
	if err := ev.b.ix.CheckWrite(ev.caller, keys); err != nil || !r.PrevKv {
		return err
	}
	return ev.b.ix.CheckRead(ev.caller, keys)
}

// permitTxn checks the permissions for both branches, whichever one the compares choose.
func (ev *evaluator) permitTxn(r *pb.TxnRequest) error {
	for _, c := range r.Compare {
		if err := ev.b.ix.CheckRead(ev.caller, NewRange(c.Key, c.RangeEnd)); err != nil {
			return err
		}
	}
	for _, branch := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range branch {
			if err := ev.permitOp(op); err != nil {
				return err
			}
		}
	}
	return nil
}

func (ev *evaluator) permitOp(op *pb.RequestOp) error {
	switch r := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		return ev.b.ix.CheckRead(ev.caller, NewRange(r.RequestRange.Key, r.RequestRange.RangeEnd))
	case *pb.RequestOp_RequestPut:
		return ev.permitPut(r.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return ev.permitDelete(r.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return ev.permitTxn(r.RequestTxn)
	}
	return nil
}

// rights holds the key ranges that a user may read and write, merged from all of the user's roles.
type rights struct{ read, write ranges }

// ranges is a sorted list of key ranges that neither overlap nor touch.
type ranges []Range

// rightsCache keeps the rights of users, by name, as long as no user or role changes.
type rightsCache struct{ byUser sync.Map }

// rightsOf returns the rights of a user of this index.
func (ix *Index) rightsOf(u *User) *rights {
	if known, ok := ix.rights.byUser.Load(string(u.Name)); ok {
		return known.(*rights)
	}
	r := new(rights)
	for _, name := range u.Roles {
		role := ix.Role(name)
		if role == nil {
			continue // a user can have the role root even if that role was never created
		}
		for _, p := range role.KeyPermission {
			keys := NewRange(p.Key, p.RangeEnd)
			if p.PermType == authpb.Permission_READ || p.PermType == authpb.Permission_READWRITE {
				r.read = append(r.read, keys)
			}
			if p.PermType == authpb.Permission_WRITE || p.PermType == authpb.Permission_READWRITE {
				r.write = append(r.write, keys)
			}
		}
	}
	r.read, r.write = merged(r.read), merged(r.write)
	ix.rights.byUser.Store(string(u.Name), r)
	return r
}

// merged sorts ranges and joins those that overlap or touch.
func merged(rs ranges) ranges {
	slices.SortFunc(rs, func(a, b Range) int { return cmp.Compare(a.Start, b.Start) })
	out := rs[:0]
	for _, r := range rs {
		if n := len(out); n > 0 && (out[n-1].End == "" || r.Start <= out[n-1].End) {
			if out[n-1].End != "" && (r.End == "" || r.End > out[n-1].End) {
				out[n-1].End = r.End
			}
			continue
		}
		out = append(out, r)
	}
	return slices.Clip(out)
}

// cover reports whether rs contains all keys of a range. If the range's end is below its start, only the start key is checked.
func (rs ranges) cover(keys Range) bool {
	i, found := slices.BinarySearchFunc(rs, keys.Start, func(r Range, start string) int { return cmp.Compare(r.Start, start) })
	if !found {
		i-- // the last range that starts before keys.Start
	}
	if i < 0 || !rs[i].Contains(keys.Start) {
		return false
	}
	end := rs[i].End
	return end == "" || keys.End != "" && keys.End <= end
}

// coverLease reports whether all keys of a lease are in rs.
func (rs ranges) coverLease(l *Lease) bool {
	total := l.keys.total()
	covered := 0
	for _, r := range rs {
		if covered == total {
			break
		}
		end := total
		if r.End != "" {
			end = l.keys.rank(r.End)
		}
		covered += end - l.keys.rank(r.Start)
	}
	return covered == total
}
