package repair

import (
	"errors"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A lost entry may have turned authentication on, or taken a permission away. If a repair simply kept the surviving entries, it would open
// the store, or give that permission back. So it assumes the worst, and tells the operator what to grant again.

// authTraces is what the surviving entries show of authentication. The numbers are the positions of the last such entries.
type authTraces struct {
	users, roles map[string]int64
	switched     int64 // authentication was turned on or off
	named        int64 // a change has the name of a user, so authentication was on
}

func (a *authTraces) visit(e *drivers.Entry, r *mvcc.Record) {
	if a.users == nil {
		a.users, a.roles = map[string]int64{}, map[string]int64{}
	}
	switch {
	case r.User != nil:
		a.users[string(r.User.Name)] = e.Position
	case r.Role != nil:
		a.roles[string(r.Role.Name)] = e.Position
	case r.Auth != nil:
		a.switched = e.Position
	case r.By != "":
		a.named = e.Position
	}
}

// visitLost takes note of an entry that can be read, but is dropped.
func (a *authTraces) visitLost(r *mvcc.Record) {
	if r.By != "" || r.Auth != nil && r.Auth.Enabled {
		a.named = unbounded
	}
}

// lastSuspect returns the last position at which an entry about users, roles or authentication may be lost, or 0.
func (p *plan) lastSuspect() (position int64) {
	m := p.source.meta
	for _, g := range p.gaps {
		if g.last == unbounded && p.raftLogFits() {
			continue // no entry is known to be lost, and a server would start with the same doubt
		}
		// A source from after the gap proves that no such entry is lost, if it has the same state.
		sourceIsLater := m != nil && m.Revision > g.to
		sourceAgrees := sourceIsLater && p.sameAuth(m.Auth.Users, m.Auth.Roles) && m.Auth.Enabled == p.ix.AuthEnabled()
		if !g.onlyKeys && !sourceAgrees {
			position = g.last
		}
	}
	return position
}

func (p *plan) sameAuth(users []*authpb.User, roles []*authpb.Role) bool {
	own := p.ix.Metadata()
	return slices.EqualFunc(own.Users, users, func(a, b *authpb.User) bool { return proto.Equal(a, b) }) &&
		slices.EqualFunc(own.Roles, roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) })
}

// mayHaveBeenOn reports whether authentication was on, or may have been turned on by a lost entry. A put without a user's name does not
// show that it was off: a restore, a repair and an older Keelson write such puts in any case.
func (p *plan) mayHaveBeenOn(suspect int64) bool {
	switch {
	case p.ix.AuthEnabled():
		return true
	case suspect <= p.auth.switched:
		return false // no entry that may be lost follows the last surviving switch
	case p.auth.named > p.auth.switched, p.ix.User(mvcc.RootName) != nil:
		return true
	case p.source.meta != nil:
		return p.source.meta.Auth.Enabled
	}
	// The entries of root and of the switch are often neighbours, so one lost page can take both. Other users then remain as a trace.
	return suspect != unbounded && len(p.ix.Metadata().Users) > 0
}

var errNoRoot = errors.New("authentication may have been on, and the user root is lost. A repair would open the store or lock everybody out. Give a snapshot with --from, or restore one")

// repairAuth returns the users to write again, and whether to turn authentication on.
func (p *plan) repairAuth() (*mvcc.Metadata, error) {
	suspect, m := p.lastSuspect(), new(mvcc.Metadata)
	on := p.mayHaveBeenOn(suspect)
	for name, u := range p.ix.Users() {
		outdated := on && p.auth.users[name] < suspect // a lost entry may have changed the user since its last surviving one
		var kept, taken []string
		for _, role := range u.Roles {
			isRoot := role == mvcc.RootName
			roleOutdated := on && p.auth.roles[role] < suspect
			roleIntact := isRoot || p.ix.Role(role) != nil && !roleOutdated
			switch {
			case isRoot && name == mvcc.RootName, !outdated && roleIntact:
				kept = append(kept, role)
			default:
				taken = append(taken, role)
			}
		}
		if outdated {
			p.say(Unknown, "user %q may have been deleted, or may have had a newer password", name)
		}
		if len(taken) > 0 {
			p.say(Changed, "user %q loses the roles %s, because a lost entry may have restricted them. Check each, and grant it again: etcdctl user grant-role", name, strings.Join(taken, ", "))
			m.Users = append(m.Users, &authpb.User{Name: u.Name, Password: u.Password, Options: u.Options, Roles: kept})
		}
	}
	if root := p.ix.User(mvcc.RootName); on && (root == nil || !root.Has(mvcc.RootName)) {
		user, err := p.restoreRoot(root)
		if err != nil {
			return nil, err
		}
		m.Users = append(m.Users, user)
	}
	if on && !p.ix.AuthEnabled() {
		p.say(Changed, "authentication is turned on, because a lost entry may have done so. The user root can turn it off: etcdctl auth disable")
	}
	tokensInDoubt := on && suspect > 0
	if len(m.Users) > 0 || tokensInDoubt {
		m.AuthRev, m.AuthEnabled = p.ix.AuthRev+1, on // a new token key makes every client log in again
	}
	return m, nil
}

// restoreRoot returns a user root with the role root. The argument is the surviving user, or nil.
func (p *plan) restoreRoot(root *mvcc.User) (*authpb.User, error) {
	if root != nil {
		p.say(Changed, "the user root gets the role root, which authentication requires")
		return &authpb.User{Name: root.Name, Password: root.Password, Options: root.Options, Roles: []string{mvcc.RootName}}, nil
	}
	if p.source.meta != nil {
		for _, u := range p.source.meta.Auth.Users {
			if string(u.Name) == mvcc.RootName {
				p.say(Changed, "the user root is taken from the %s, with the password that it had then", p.noun())
				return &authpb.User{Name: u.Name, Password: u.Password, Options: u.Options, Roles: []string{mvcc.RootName}}, nil
			}
		}
	}
	return nil, errNoRoot
}
