package verify

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
		w.report("I12", 0, "the cluster has %s, and no voter", units.Count(len(w.members), "member"))
	}
	for _, id := range slices.Sorted(maps.Keys(w.removed)) {
		if !w.index.Removed(id) {
			w.report("I12", 0, "member %x was removed, but the index does not say so", id)
		}
	}
}
