package mvcc

import (
	"bytes"
	"errors"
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
