package verify

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// compare compares the index that a server loads with the state that the second pass rebuilt (rules I6, I8, I11 and I12).
func (w *walk) compare() {
	if rev := max(w.main, w.compact, 1); w.index.Rev != rev {
		w.report("I6", 0, "the index is at revision %d, but the log is at %d", w.index.Rev, rev)
	}
	if compact := w.compact; w.index.Compact != compact && compact > 0 {
		w.report("I6", 0, "the index is compacted at revision %d, but the log at %d", w.index.Compact, compact)
	}
	// Sort the keys, so that the order of the findings is deterministic.
	for _, key := range slices.Sorted(maps.Keys(w.keys)) {
		v := w.keys[key]
		got := w.index.Get(key, w.index.Rev)
		switch {
		case got == nil:
			w.report("I6", v.Position, "key %q is not in the index", key)
		case *got != v:
			w.report("I6", v.Position, "the index has key %q at another position, %d, with revision %d", key, got.Position, got.Main)
		}
		if v.Lease != 0 && w.index.Lease(v.Lease) == nil {
			w.report("I8", v.Position, "key %q is attached to lease %x, which does not exist", key, v.Lease)
		}
	}
	var found int64
	for key, v := range w.index.Scan(mvcc.Everything, w.index.Rev) {
		found++
		if _, exists := w.keys[key]; !exists {
			w.report("I6", v.Position, "key %q is in the index, but does not exist in the log", key)
		}
	}
	if found != w.index.Keys() {
		w.report("I6", 0, "the index counts %s, but has %d", human.Count(w.index.Keys(), "key"), found)
	}
	w.compareLeases()
	w.compareAuth()
	w.compareMembers()
}

// compareLeases checks that each lease lists exactly the keys that are attached to it (rule I8).
func (w *walk) compareLeases() {
	attached := map[int64]int{}
	for _, v := range w.keys {
		if v.Lease != 0 {
			attached[v.Lease]++
		}
	}
	for l := range w.index.Leases() {
		if l.KeyCount() != attached[l.ID] {
			w.report("I8", 0, "lease %x lists %s, but %s attached to it", l.ID, human.Count(l.KeyCount(), "key"), human.Agree(attached[l.ID], "is", "are"))
		}
		for key := range l.Keys() {
			if w.keys[key].Lease != l.ID {
				w.report("I8", w.keys[key].Position, "lease %x lists key %q, which is not attached to it", l.ID, key)
			}
		}
	}
}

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
		w.report("I11", 0, "the index has %s, but the log has %d", human.Agree(indexed, "user or role", "users and roles"), n)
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

// member checks a member's entry (rule I12).
func (w *walk) member(position int64, m *mvcc.Member) {
	if m.ID == 0 {
		w.report("I12", position, "a member has no ID")
		return
	}
	if w.removed[m.ID] {
		w.report("I12", position, "member %x appears again after its removal", m.ID)
		return
	}
	if w.cluster == 0 {
		w.cluster = m.ClusterID
	}
	if m.ClusterID != w.cluster {
		w.report("I12", position, "member %x belongs to cluster %x, but others belong to cluster %x", m.ID, m.ClusterID, w.cluster)
	}
	for id, other := range w.members {
		if m.Founder() && other.Founder() && id != m.ID {
			w.report("I12", position, "the log has two first members, %x and %x", id, m.ID)
			delete(w.members, id)
		}
	}
	if m.Removed {
		delete(w.members, m.ID)
		w.removed[m.ID] = true
		return
	}
	w.members[m.ID] = m
}

// compareMembers compares the members in the log with those in the index. It also checks that the members are consistent with each other
// (rule I12).
func (w *walk) compareMembers() {
	voters, urls := 0, map[string]uint64{}
	for _, id := range slices.Sorted(maps.Keys(w.members)) {
		m := w.members[id]
		if got := w.index.MemberByID(id); got == nil || got.ClusterID != m.ClusterID || got.Founder() != m.Founder() || !proto.Equal(got.Member, m.Member) {
			w.report("I12", 0, "member %x differs between the index and the log", id)
		}
		if !m.IsLearner {
			voters++
		}
		for _, u := range m.PeerURLs {
			if other, taken := urls[u]; taken && other != id {
				w.report("I12", 0, "members %x and %x have the same peer URL %q", other, id, u)
			}
			urls[u] = id
		}
	}
	if len(w.members) > 0 && voters == 0 {
		w.report("I12", 0, "the cluster has %s, and no voter", human.Count(len(w.members), "member"))
	}
	for _, id := range slices.Sorted(maps.Keys(w.removed)) {
		if !w.index.Removed(id) {
			w.report("I12", 0, "member %x was removed, but the index does not say so", id)
		}
	}
}
