package oldcopy

import (
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
)

// A place says where a record lies, as seen from a member.
type place int

const (
	// elsewhere: the record does not count. It is of another store, or from before the member's last restore, recovery or forced start.
	elsewhere place = iota
	// past: the member has all that the record names.
	past
	// unordered: the record lacks a field that would tell. Release 0.5 names no index, earlier releases name no stage, and a stage from
	// before the first write names no store.
	unordered
	// later: the record names something that the member lacks.
	later
)

// place says where a record lies.
func (m *Member) place(s *Stage) place {
	related := m.Lineage.Related(s.At)
	switch {
	case !s.At.Known:
		return unordered
	case m.isOtherStore(s.At), m.hasLeft(s):
		return elsewhere
	case m.lacks(s) && related:
		return later
	case !related && (m.lacks(s) || s.At.Number > 0): // a new store can have the same cluster ID
		return unordered
	case len(m.forksLacked(s)) > 0: // the member may only lack the note of the fork
		return unordered
	case !s.Ordered && m.isAloneAmong(s):
		return unordered
	}
	return past
}

// isOtherStore reports whether a point and the member both have writes, and share none.
func (m *Member) isOtherStore(at lineage.Point) bool {
	return m.Lineage.Point().Number > 0 && m.Lineage.Judge(at) == lineage.Foreign
}

// hasLeft reports whether the operator has left the record's history for the member's.
func (m *Member) hasLeft(s *Stage) bool {
	restored := s.At.Restored < m.Lineage.Point().Restored
	forked := len(m.Forks) > 0 && !slices.Contains(s.Forks, m.Forks[len(m.Forks)-1].ID)
	raised := lineage.GuessRaised(s.Revision, m.Revision) // the note of the fork may be missing
	return restored || forked || raised
}

// lacks reports whether a record names writes, changes of members or a recovery that the member lacks. With the same members, a record is
// also later if the voters changed after this member became the only one. Raft's index of the configuration shows that. Writes and
// elections do not move that index.
func (m *Member) lacks(s *Stage) bool {
	writes, changes := m.Lineage.Judge(s.At).Lost(), s.Changes > m.Changes
	recovery := lineage.GuessRaised(m.Revision, s.Revision) && len(m.forksLacked(s)) > 0
	promotion := m.isAloneAmong(s) && m.wasAloneAt(s.Index)
	return writes || changes || recovery || promotion
}

// isAloneAmong reports whether the member is the only voter among the record's members. Only then may their Raft indexes be compared:
// a forced start can begin a new Raft log, but it also removes all other members.
func (m *Member) isAloneAmong(s *Stage) bool {
	return m.solo() && len(m.Others) > 0 && s.Changes == m.Changes
}

// wasAloneAt reports whether an only voter had already become so at a Raft index. The voters of its own history have not changed since.
func (m *Member) wasAloneAt(index uint64) bool { return index > m.Since }

// forksLacked returns the forks of a record that the member's history lacks.
func (m *Member) forksLacked(s *Stage) (ids []uint64) {
	for _, id := range s.Forks {
		if !slices.ContainsFunc(m.Forks, func(f Fork) bool { return f.ID == id }) {
			ids = append(ids, id)
		}
	}
	return ids
}

// overrules reports whether the member has a recovery that the record lacks, and has or has given up all forks of the record.
func (m *Member) overrules(s *Stage) bool {
	var recovered bool
	var known []uint64
	for _, f := range m.Forks {
		recovered = recovered || f.Recovery && !slices.Contains(s.Forks, f.ID)
		known = append(append(known, f.ID), f.Overrules...)
	}
	unknown := func(id uint64) bool { return !slices.Contains(known, id) }
	return recovered && m.Lineage.Related(s.At) && s.At.Restored == m.Lineage.Restored && !slices.ContainsFunc(s.Forks, unknown)
}
