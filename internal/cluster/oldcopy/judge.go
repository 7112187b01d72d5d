package oldcopy

import (
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
)

// A Step is a decision, or a fact that the decision needs.
type Step string

// The caller of Judge carries out these steps.
const (
	// Serve says that nothing shows the member to be old. Stop says that it is.
	Serve Step = "serve"
	Stop  Step = "stop"
	// ReadOwn asks for Facts.Own, List for Facts.Listed, and ListAll for Facts.Complete. Each ends Facts.Current.
	ReadOwn Step = "read-own"
	List    Step = "list"
	ListAll Step = "list-all"
	// CatchUp asks for a linearizable read, and then for Facts.Current.
	CatchUp Step = "catch-up"
	// AskPartner asks for Facts.Partner. The member must not vote until the check byUse has passed.
	AskPartner Step = "ask-partner"
)

// Answer is the result of Judge.
type Answer struct {
	Next Step

	// With Stop, Why is for the operator. The other fields describe the history that the member lacks, as far as it is known.
	Why      string
	Revision int64
	Forks    []uint64
	Lineage  *lineage.Lineage

	// With Serve, End has the pacts that the member must end, whoever has won them. See Facts.overruled.
	End []string
	// With Serve, Exempt is the member's pact if that has ended, and the records prove that the end is in the member's own past.
	Exempt string

	// With List, ListAll and CatchUp, Presumed is the decision for as long as that step fails. It is empty if nothing speaks for either.
	// If it is Stop, Why is set too.
	Presumed Step
}

// Judge says whether a member is an old copy. It does not change the facts.
func Judge(f Facts) Answer {
	if v, decided := f.byPartner(); decided {
		return v
	}
	if f.Own.ID != f.Member.Pact.ID {
		return Answer{Next: ReadOwn}
	}
	f.Own = f.NewestOwn()
	if v, decided := f.byUse(); decided {
		return v
	}
	switch {
	case f.Own.Ended && f.Member.wentAlone():
		return f.byEnd()
	case f.Starting:
		return f.byLaterRecords()
	}
	return Answer{Next: Serve}
}

// byPartner stops an only voter whose partner has moved on. An only voter needs nobody's vote, so a copy of its disk would serve at once.
//
// The member is old if its partner holds a later pact, or is an only voter too and has no earlier pact. With the same pact, the member
// stays if it has all writes of its partner, and more. A pact of the partner with a third member is later only if it was made after this
// member became the only voter.
func (f *Facts) byPartner() (_ Answer, decided bool) {
	m, other := &f.Member, f.Partner
	if other == nil || !m.solo() {
		return Answer{}, false
	}
	isLater, isSame := other.Pact.Index > m.Pact.Index, other.Pact.Index == m.Pact.Index
	inOwnPast := other.WithThird && !m.Pact.Held && !m.wasAloneAt(other.Pact.Index)
	switch {
	case other.ID == m.Pact.Partner && other.Pact.Held && isLater && !inOwnPast:
		return Answer{Next: Stop, Why: fmt.Sprintf("this member runs on an old copy of its disk: %s has been its partner since", other.Name)}, true
	case other.Solo && (isLater || isSame && lineage.Compare(m.Lineage, other.Lineage) != lineage.Ahead):
		why := fmt.Sprintf("the member %s has also taken over, perhaps because an old copy of a disk or of the witness was put back", other.Name)
		return Answer{Next: Stop, Why: why, Lineage: other.Lineage}, true
	}
	return Answer{}, false
}

// byEnd is for an only voter whose pact has ended, while its partner is still a member. Somebody has then replaced the pact or recovered,
// so the member is old.
//
// The exception is a pact that two other members have replaced in this member's own past. The witness must prove that: the member has given
// the pact up, the members changed between records 1 and 3, record 3 is in the member's past, and no record is later or unordered. That
// takes all records, and not a sample. While they cannot be read, the member is presumed old, unless the exception has held within the last
// minute.
//
// byEnd lists the witness last, so that record 3 alone stops most copies.
func (f *Facts) byEnd() Answer {
	m, own := &f.Member, &f.Own
	old := Answer{Next: Stop, Why: "the witness says that the cluster has moved on since this member ran alone: " +
		"a copy of its disk was put back, or its partner was recovered" + describeClaim(own)}
	presumed := Stop
	if f.Exempt == own.ID {
		presumed = Serve
	}
	membersChanged := own.Begin.At.Known && own.End.Changes > own.Begin.Changes
	switch {
	case m.Pact.Held || !membersChanged:
		return old
	case !f.Current:
		return Answer{Next: CatchUp, Presumed: presumed, Why: old.Why}
	case m.place(&own.End) != past:
		return old
	case !f.Complete: // a recovery ends the pact that would show it, so a sample proves nothing
		return Answer{Next: ListAll, Presumed: presumed, Why: old.Why}
	}
	for p, s := range f.records {
		// A record without a stage would stand in the way for ever. Once its pact has ended, the pact's successor speaks for it.
		if m.place(s) == unordered && (s.At.Known || p.inForce()) {
			return old
		}
	}
	v := f.judgeRecords()
	if v.Next == Serve {
		v.Exempt = own.ID
	}
	return v
}

// byUse is for a member that has started with a pact, and is not alone. Both members may run on old copies, agree with each other, and lack
// the writes that one of them later took alone. Only the witness remembers that.
//
// The member is old if the records show a use of the pact which neither it nor its partner knows of. If only one of the two still holds the
// pact, that one is old.
func (f *Facts) byUse() (_ Answer, decided bool) {
	m, own, other := &f.Member, &f.Own, f.Partner
	stillThatPair := f.StartedWith != "" && m.Pact.ID == f.StartedWith && m.Voters <= 2 && m.hasPartner()
	switch {
	case !stillThatPair || !m.missesUse(own):
		return Answer{}, false
	case other == nil:
		return Answer{Next: AskPartner}, true
	case other.Solo, other.Pact.ID == "", other.Pact.Index > m.Pact.Index, own.WonBy(other.Pact.Token):
		// The partner has taken over or has moved on, which explains the use. This member only has to catch up.
		return Answer{}, false
	case other.Pact.Held && !m.Pact.Held: // this member may have caught up since, so it is for the partner to stop
		return Answer{}, false
	}
	why := "the witness says that both members have old data: an old copy of a disk was put back, and only the newer disk has all writes"
	return Answer{Next: Stop, Why: why + describeClaim(own), Revision: own.Claim.At.Reached()}, true
}

// missesUse reports whether the records show a use of the member's pact that it does not know of. A member that has given its
// pact up, or is alone, may have seen it spent. Only a recovery, or a leader whose pair has forgotten the pact, ends it.
func (m *Member) missesUse(own *Pact) bool {
	stranger := own.Token != "" && !own.Spent() && own.Token != m.Pact.Token
	replaced := own.Ended || m.Pact.Held && own.Spent()
	return own.Known && (stranger || replaced && !m.solo())
}

// describeClaim returns a sentence for the end of a message, or "".
func describeClaim(p *Pact) string {
	if !p.Claim.At.Known || p.Spent() {
		return ""
	}
	return fmt.Sprintf(". %s took over after revision %d", p.Claimant, p.Claim.At.Tally.Revision)
}

// byLaterRecords gathers the facts for judgeRecords. The member must catch up after the listing, or the records of its own history would
// seem to be later than it is.
func (f *Facts) byLaterRecords() Answer {
	switch {
	case !f.Listed && f.reliesOnPact():
		return Answer{Next: List, Presumed: Serve}
	case !f.Listed:
		return Answer{Next: List}
	case len(f.Pacts) == 0:
		return Answer{Next: Serve}
	case !f.Current:
		return Answer{Next: CatchUp}
	}
	return f.judgeRecords()
}

// judgeRecords stops a member if a record is later than its data, unless the member is sheltered from that record. So it finds a copy from
// before a later pact, of which the member's own pact may show nothing.
func (f *Facts) judgeRecords() Answer {
	m, v := &f.Member, Answer{Next: Stop}
	var exposed bool
	for p, s := range f.records {
		if m.place(s) == later {
			exposed = exposed || !f.sheltered(p, s)
			v.Revision = max(v.Revision, s.Revision)
			v.Forks = append(v.Forks, m.forksLacked(s)...)
		}
	}
	if !exposed {
		return Answer{Next: Serve, End: f.overruled()}
	}
	v.Why = "this member runs on an old copy of its disk, and its cluster has been a pair since"
	if len(v.Forks) > 0 {
		v.Why = "this member's data is from before a recovery or a forced start of its cluster"
	}
	v.Why += fmt.Sprintf(": the witness says that the cluster has reached revision %d or more", v.Revision)
	return v
}

// overruled returns the pacts of each history that would give way to a recovery of this member. Their end stops the members of that
// history, which a pact in force would shelter.
//
// A member ends those pacts before it makes one of its own. So nothing is left to end if the member's pact is in force, unless that pact is
// itself from before the recovery, and its partner is gone.
func (f *Facts) overruled() (ids []string) {
	m := &f.Member
	for p, s := range f.records {
		if p.inForce() && m.overrules(s) && !slices.Contains(ids, p.ID) {
			ids = append(ids, p.ID)
		}
	}
	if f.Own.inForce() && (m.hasPartner() || !slices.Contains(ids, f.Own.ID)) {
		return nil
	}
	return ids
}

// records yields each record with its pact. Those of the member's own pact come from Own, because a long listing may lack them.
func (f *Facts) records(yield func(*Pact, *Stage) bool) {
	pacts := []*Pact{&f.Own}
	for i := range f.Pacts {
		if f.Pacts[i].ID != f.Own.ID {
			pacts = append(pacts, &f.Pacts[i])
		}
	}
	for _, p := range pacts {
		for s := range p.stages {
			if !yield(p, s) {
				return
			}
		}
	}
}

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
