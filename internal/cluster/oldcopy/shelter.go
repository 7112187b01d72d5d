package oldcopy

import "slices"

// sheltered reports whether the member goes on in spite of a later record, s of the pact p.
//
// A clone of the cluster may use the same witness, and its records must not stop the original. A real successor ends the pact that it
// replaces. So a member is sheltered while its pact is in force, which means that it has record 1 and no record 3. One of several voters
// that has no pact is sheltered while any pact in its past is in force.
//
// But a successor can fail to end a pact. So a record breaks the shelter if all of these hold:
//
//   - It is not from release 0.5, and has no fork or restore that the member lacks.
//   - It has at least the member's changes of members.
//   - If the member has a pact, the record follows from that pact. It then remembers the pact with the member's token, or with one that had
//     not lost the claim at the listing. Another's claim alone does not stop an only voter. Or the record begins a pact between two members
//     that remember none, after further changes of members.
func (f *Facts) sheltered(p *Pact, s *Stage) bool {
	m := &f.Member
	switch {
	case f.reliesOnPact():
		// A pact whose members remember none cannot end this one. It has lost the two members that knew it.
		lostBoth := s == &p.Begin && len(s.Remembers) == 0 && s.Changes > m.Changes
		isSuccessor := m.mayLeadTo(s) && (lostBoth || f.followsOwn(p, s))
		return !isSuccessor
	case m.Pact.ID != "", m.solo():
		return false
	}
	// This member cannot tell whether anybody ever held a pact in its past, so it cannot count on a successor to end one.
	return f.hasPairInForce() && !m.mayLeadTo(s)
}

// reliesOnPact reports whether the member's pact is in force. For a member that went alone, that also holds if the witness was emptied:
// a successor would still have written record 3.
func (f *Facts) reliesOnPact() bool {
	return f.Own.ID != "" && !f.Own.Ended && (f.Own.Known || f.Member.wentAlone())
}

// hasPairInForce reports whether the member's history has had a pact, and one that may be of that history is in force.
func (f *Facts) hasPairInForce() bool {
	m := &f.Member
	var wasPair, inForce bool
	for p, s := range f.records {
		at := m.place(s)
		ours := m.Lineage.Related(s.At) && (at == past || at == unordered)
		wasPair = wasPair || ours
		inForce = inForce || p.inForce() && (ours || !s.At.Known)
	}
	return wasPair && inForce
}

// mayLeadTo reports whether a record can have followed from the member's data without a restore, a recovery or a forced start. A restore
// may be a drill. After a recovery, the recovered member ends the shelter itself (see Facts.overruled). A record of release 0.5 says too
// little, and leaves the shelter as that release had it.
func (m *Member) mayLeadTo(s *Stage) bool {
	parted := len(m.forksLacked(s)) > 0 || s.At.Restored != m.Lineage.Point().Restored
	return s.Ordered && s.Changes >= m.Changes && !parted
}

// followsOwn reports whether a record is of a history that has had the member's pact. A clone from before that pact remembers others.
func (f *Facts) followsOwn(p *Pact, s *Stage) bool {
	m := &f.Member
	line := slices.Clone(s.Remembers)
	onlyClaim := p.ID == m.Pact.ID && m.solo() // an only voter goes on whoever wins its pact
	for i := 0; i < len(line); i++ {
		// A history that has lost the claim must not stop the winner.
		prevails := !onlyClaim && f.mayWin(line[i].Token)
		if line[i].ID == m.Pact.ID && (line[i].Token == m.Pact.Token || prevails) {
			return true
		}
		for _, earlier := range f.replacedBy(line[i].ID) {
			if !slices.Contains(line, earlier) {
				line = append(line, earlier)
			}
		}
	}
	return false
}

// mayWin reports whether another token had not lost the claim of the member's pact when the witness was listed. If the listing lacks that
// pact, the member may have won it since Own was read.
func (f *Facts) mayWin(token string) bool {
	unclaimed := !f.Own.Claimed && (f.listed(f.Own.ID) != nil || f.Member.Pact.Token == "")
	return unclaimed || f.Own.Spent() || f.Own.WonBy(token)
}

// replacedBy returns the pacts that a listed pact has replaced.
func (f *Facts) replacedBy(id string) []Memory {
	if p := f.listed(id); p != nil {
		return p.Begin.Remembers
	}
	return nil
}

// listed returns a pact of the listing, or nil.
func (f *Facts) listed(id string) *Pact {
	if i := slices.IndexFunc(f.Pacts, func(p Pact) bool { return p.ID == id }); i >= 0 {
		return &f.Pacts[i]
	}
	return nil
}
