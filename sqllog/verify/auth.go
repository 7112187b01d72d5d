package verify

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// authChange checks that auth revisions never decrease (rule I11). Several entries of one request may have the same auth revision. Gaps
// are allowed too, because entries may have been scrubbed.
func (w *walk) authChange(position int64, c mvcc.AuthChange) {
	if c.AuthRev < w.authRev {
		w.report("I11", position, "auth revision %d follows auth revision %d", c.AuthRev, w.authRev)
	}
	w.authRev = max(w.authRev, c.AuthRev)
}

// keep records the newest state of a user or role.
func keep[T any](all map[string]T, v T, name string, removed bool) {
	if removed {
		delete(all, name)
		return
	}
	all[name] = v
}

// compareAuth compares the users and roles in the index with those in the log (rule I11). It never prints passwords.
func (w *walk) compareAuth() {
	if w.index.AuthRev != w.authRev {
		w.report("I11", 0, "the index is at auth revision %d, but the log is at %d", w.index.AuthRev, w.authRev)
	}
	if w.index.AuthEnabled() != w.authEnabled {
		w.report("I11", 0, "authentication is on in the index: %t, but in the log: %t", w.index.AuthEnabled(), w.authEnabled)
	}
	indexed := 0
	for range w.index.Users() {
		indexed++
	}
	for range w.index.Roles() {
		indexed++
	}
	if n := len(w.users) + len(w.roles); n != indexed {
		w.report("I11", 0, "the index has %s, but the log has %d", units.Agree(indexed, "user or role", "users and roles"), n)
	}
	for _, name := range slices.Sorted(maps.Keys(w.users)) {
		u := w.users[name]
		if got := w.index.User(name); got == nil || got.AuthChange != u.AuthChange || !proto.Equal(got.User, u.User) {
			w.report("I11", 0, "user %q differs between the index and the log", name)
		}
		w.checkRoles(name, u.Roles)
	}
	for _, name := range slices.Sorted(maps.Keys(w.roles)) {
		r := w.roles[name]
		if got := w.index.Role(name); got == nil || got.AuthChange != r.AuthChange || !proto.Equal(got.Role, r.Role) {
			w.report("I11", 0, "role %q differs between the index and the log", name)
		}
	}
}

// checkRoles checks that a user's roles exist, and are sorted and unique.
func (w *walk) checkRoles(user string, roles []string) {
	for i, role := range roles {
		if w.roles[role] == nil && role != mvcc.RootName {
			w.report("I11", 0, "user %q has role %q, which does not exist", user, role)
		}
		if i > 0 && role <= roles[i-1] {
			w.report("I11", 0, "user %q has role %q after role %q", user, role, roles[i-1])
		}
	}
}
