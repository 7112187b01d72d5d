package mvcc

import (
	"iter"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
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
