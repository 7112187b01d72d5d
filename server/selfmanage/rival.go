package selfmanage

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// This file decides which of two histories serves. "Two histories" in DESIGN.md lists the rules.
//
// A cluster gets a second history if some members are recovered, forced, restored or put back on old disks while the others are down.
// When the others return, both sides could elect a leader and acknowledge writes (split brain). So each member compares its own history
// with that of every peer, and stops if it is on the side that must give way. Both sides run the same rules on their own surveys.
//
// The strongest evidence decides. First comes a recovery or a restore, which an operator has ordered. Next comes the lineage, which can
// prove that a member runs on an old copy. If neither ranks the two sides, the majority of the peers does. Giving way deletes nothing:
// package start decides later whether the member's data is still needed.

// History is what a member knows of its own history. The member must have the entry that adds it.
type History struct {
	*peerspb.State
	// Has reports whether the member's log has all removals of a fork.
	Has func(*peerspb.Fork) bool
	// Removed reports whether the member's log has removed a member.
	Removed func(id uint64) bool
	// Current is set if the member has shown since the survey that it has all writes of its history. Without that proof, a member that is
	// still applying its own log would take itself for an old copy.
	Current bool
	// StartingPair is set for a member of a pair that does not serve yet.
	StartingPair bool
	// Starting is set for a member that has neither served nor followed a leader since its start.
	Starting bool
}

// Reaction says what a member does about the other histories in a survey.
type Reaction struct {
	// Rivals are the servers that serve another history, or keep one.
	Rivals Survey
	// Forked is set if a fork lies between this member and another. A report of the member's removal is then no ordinary one.
	Forked bool
	// Yield is set if this member must stop serving. It lacks the version and the member's own state.
	Yield *peerspb.Supersession
	// Ranked is set if a recovery or the lineage is the reason to yield. Any other reason must last for a while, because a survey is not one moment.
	Ranked bool
	// BeforeServing is set if a starting member yields at once although nothing ranks the two: another restore of its store serves.
	BeforeServing bool
}

// relation is how another member's history relates to this one.
type relation struct {
	apart   bool // the two are not members of one history
	foreign bool // they did not even begin as one
	// theirs and ours are the forks that only one of the two has.
	theirs, ours []*peerspb.Fork
	// wins and loses are set if a recovery or the lineage ranks the two. why is the reason of the lineage, with a %s for the other.
	wins, loses bool
	why         string
	// unrecorded is set if this member loses to a recovery of an older version.
	unrecorded bool
}

// forked reports whether one of the two histories has a fork that the other lacks.
func (r relation) forked() bool { return len(r.theirs)+len(r.ours) > 0 }

const whyRestored = "the cluster was restored without this member, and %s has the restored data"

// relate compares this member's history with that of the member x.
func (h History) relate(x *peerspb.State) (r relation) {
	otherCluster := x.Cluster != h.Cluster
	otherOrigin := x.Origin != nil && x.GetOrigin() != h.GetOrigin()
	if otherCluster || otherOrigin {
		r = relation{apart: true, foreign: true}
		// The partner was restored while this member was down. This member could go on alone, and would then serve the old data.
		serves := x.Leader != 0 && !x.Founding
		if h.StartingPair && otherCluster && serves && restoredWithout(x, h.State) {
			r.loses, r.why = true, whyRestored
		}
		return r
	}

	// A recovery is the operator's order to go on without the others. It wins unless the other side has a fork of its own.
	r.theirs = filter(x.Forks, func(f *peerspb.Fork) bool { return len(f.Removals) > 0 && !h.Has(f) })
	r.ours = filter(h.Forks, func(f *peerspb.Fork) bool { return slices.Contains(x.Lacks, f.Id) || removes(f, x.Member) })
	if r.forked() {
		theirs, ours := forksInForce(r.theirs, r.ours), forksInForce(r.ours, r.theirs)
		r.apart = true
		r.wins = len(theirs) == 0 && slices.ContainsFunc(ours, (*peerspb.Fork).GetRecovery)
		r.loses = len(ours) == 0 && slices.ContainsFunc(theirs, (*peerspb.Fork).GetRecovery)
		return r
	}

	// An older version records no fork. Its recovery shows in a removal that the removed member has missed, and in the raised revision.
	weRemovedThem, theyRemovedUs := h.Removed(x.Member), x.CallerRemoved
	r.apart = theyRemovedUs || weRemovedThem || haveUnknownLeaders(h.State, x)
	r.wins = weRemovedThem && lists(x, h.Member) && lineage.GuessRaised(x.Revision, h.Revision)
	r.loses = theyRemovedUs && lists(h.State, x.Member) && lineage.GuessRaised(h.Revision, x.Revision)
	r.unrecorded = r.loses
	if r.wins || r.loses {
		return r
	}

	// Nobody has recovered, but a disk may have been put back. Raft cannot notice that, and the lineage can.
	theyLead := x.Leader == x.Member
	switch {
	case h.Current && !weRemovedThem && isOldCopy(h.State, x, theyRemovedUs):
		r.apart, r.loses, r.why = true, true, "this member runs on an old copy of its disk, and %s has later writes"
	case !theyRemovedUs && isOldCopy(x, h.State, weRemovedThem):
		r.wins = true
	case !theyLead || !lineage.Compare(lineageOf(h.State), lineageOf(x)).Parted():
		// Members of one history differ only in how far they are. A follower whose lineage has forked gives way by itself.
	case wouldFollow(h.State, x) && !weRemovedThem:
		// The majority was rolled back, and has written since. Its leader would overwrite writes that only this member has.
		r.apart, r.loses, r.why = true, true, "the other members were rolled back, and %s leads a diverged history"
	case h.Leader == 0:
		r.apart = true // the forked leader is a rival, and givesWay decides
	}
	return r
}

// wouldFollow reports whether the leader b is a's, or is about to be. It is not if it does not know a. Nor is a server that leads only
// itself, if a has a majority without it.
func wouldFollow(a, b *peerspb.State) bool {
	switch {
	case a.Leader == a.Member, IsOnlyVoter(a):
		return false
	case a.Leader == b.Member:
		return true
	}
	leadsOnlyItself := IsOnlyVoter(b) && countVoters(a) > 2
	return a.Leader == 0 && lists(b, a.Member) && !leadsOnlyItself
}

func countVoters(s *peerspb.State) int {
	return len(filter(s.Members, func(m *peerspb.Member) bool { return !m.Learner }))
}

func lineageOf(s *peerspb.State) *lineage.Lineage { return lineage.Decode(s.GetLineage()) }

// Lacks reports whether a member lacks writes of a relative, which nobody has given up.
func Lacks(member, other *peerspb.State) bool {
	return lineageOf(member).Judge(lineageOf(other).Point()).Lost()
}

// isOldCopy reports whether a is an only voter whose disk was put back. An only voter has every write of its history, so a peer with more
// writes shows that a is a copy. a must not have removed b, and removed says that b has removed a.
//
// If both have writes of their own, the members must show which of the two came later. Two members that have both gone on alone are left to
// the rules of a pair.
func isOldCopy(a, b *peerspb.State, removed bool) bool {
	bothAlone := IsOnlyVoter(b) && lists(a, b.Member) && lists(b, a.Member)
	if !IsOnlyVoter(a) || a.Member == b.Member || !Lacks(a, b) || bothAlone {
		return false
	}
	behind := lineage.Compare(lineageOf(a), lineageOf(b)) == lineage.Behind
	joinedLater := lists(b, a.Member) && !lists(a, b.Member)
	return behind || removed || joinedLater
}

// IsOnlyVoter reports whether a member commits by itself.
func IsOnlyVoter(s *peerspb.State) bool {
	return isVoter(s, s.Member) && !slices.ContainsFunc(s.Members, func(m *peerspb.Member) bool { return !m.Learner && m.Id != s.Member })
}

// restoredWithout reports whether a's history has a restore that is later than all of b's. It never holds both ways.
func restoredWithout(a, b *peerspb.State) bool {
	switch x, y := lineageOf(a), lineageOf(b); {
	case !x.Related(y.Point()):
		return lineage.GuessRaised(b.Revision, a.Revision)
	case y.Restored != 0 && len(y.SinceRestore()) == 0: // no write shows whether a has seen that restore
		return lineage.GuessRaised(y.Restored, x.Restored)
	default:
		return x.Restored > y.Restored && x.KnowsRestoreOf(y)
	}
}

// haveUnknownLeaders reports whether two members have different leaders, and one does not know the other's. The disk image of a member
// from before its cluster grew leads alone, and nobody was removed.
func haveUnknownLeaders(a, b *peerspb.State) bool {
	return a.Leader != 0 && b.Leader != 0 && a.Leader != b.Leader && (!lists(a, b.Leader) || !lists(b, a.Leader))
}

// forksInForce returns the forks that no fork of the other history overrules.
func forksInForce(forks, others []*peerspb.Fork) []*peerspb.Fork {
	return filter(forks, func(f *peerspb.Fork) bool {
		return !slices.ContainsFunc(others, func(o *peerspb.Fork) bool { return slices.Contains(o.Overrules, f.Id) })
	})
}

func sameForks(a, b []*peerspb.Fork) bool {
	return slices.EqualFunc(a, b, func(x, y *peerspb.Fork) bool { return x.Id == y.Id })
}

func removes(f *peerspb.Fork, member uint64) bool {
	return slices.ContainsFunc(f.Removals, func(r *peerspb.Removal) bool { return r.Member == member })
}

func lists(s *peerspb.State, member uint64) bool {
	return slices.ContainsFunc(s.Members, func(m *peerspb.Member) bool { return m.Id == member })
}

func recoveries(s *peerspb.State) int { return len(filter(s.Forks, (*peerspb.Fork).GetRecovery)) }

func filter[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(x T) bool { return !keep(x) })
}

// Shares reports whether a server runs as a member of this history.
func (h History) Shares(a Answer) bool { return a.isMember() && !h.relate(a.State).apart }

// Judge compares the member's history with those in a survey that the member has made. peers is its --peers.
func (h History) Judge(s Survey, peers Peers) (v Reaction) {
	for _, a := range s {
		if a.isSuperseded() {
			v.Rivals = append(v.Rivals, a)
		}
		if !a.isMember() || h.Shares(a) {
			continue
		}
		r := h.relate(a.State)
		if h.isAwaitedByRestore(a, s) {
			r.loses, r.why = true, whyRestored
		}
		// A removed member has no leader either. It leaves as a former member, unless a fork or the lineage lies behind the removal.
		removed := h.Leader == 0 && a.State.CallerRemoved
		byFork := len(r.ours) > 0 || r.split(h.Member) != nil || r.unrecorded
		byLineage := r.why != ""
		if removed && !byFork && !byLineage {
			continue // an ordinary removal, whatever has happened since
		}
		v.Forked = v.Forked || r.forked()
		// A removed member names its old leader for a moment. A cluster that is being founded serves nobody, so it stops no leader.
		hasOwnLeader := a.State.Leader != 0 && !h.ledBy(r, a.State)
		serves := hasOwnLeader && (!a.State.Founding || h.Leader == 0)
		if serves {
			v.Rivals = append(v.Rivals, a)
		}
		switch {
		case v.Ranked: // an earlier peer has given the strongest reason
		case r.loses:
			v.Yield = r.yield(h, a, fmt.Sprintf(cmp.Or(r.why, "the cluster was recovered without this member, and %s has the recovered data"), a.Name))
			v.Ranked = true
		case serves && !r.wins && v.Yield == nil && h.givesWay(r, a.State, s, peers):
			v.Yield = r.yield(h, a, fmt.Sprintf("the member %s serves a diverged history (cluster %x, revision %d), and this member's side has no quorum of the peers",
				a.Name, a.State.Cluster, a.State.Revision))
			if h.StartingPair && a.State.Cluster != h.Cluster {
				// Another restore of the same store serves. This member could go on alone while it waits for the finding to last.
				v.BeforeServing = lineageOf(h.State).Related(lineageOf(a.State).Point())
			}
		}
	}
	return v
}

// isAwaitedByRestore reports whether the peer a has a restore that is meant to replace this starting member's cluster. The operator has
// restored one machine, and the others have come back with their old data. They are the majority, so they would otherwise elect a leader
// and undo the restore. A cluster that still serves is never stopped, because the restore may be a drill.
func (h History) isAwaitedByRestore(a Answer, s Survey) bool {
	x := a.State
	if !h.Starting || x.Cluster == h.Cluster || !restoredWithout(x, h.State) {
		return false
	}
	replacesCluster := x.Founding || x.Wanted > 1 && votesAt(h.State, a.URL) // a drill with a list of its own does neither
	stillServes := slices.ContainsFunc(s, func(b Answer) bool { return h.Shares(b) && b.State.Member != h.Member && b.State.Leader != 0 })
	return replacesCluster && !stillServes
}

// ledBy reports whether another server names a leader of this history. After an ordinary removal that may be any member of it: the
// removed server hears of no later election.
func (h History) ledBy(r relation, x *peerspb.State) bool {
	sameHistory := !r.foreign && !r.forked() && !r.wins
	ordinaryRemoval := sameHistory && h.Removed(x.Member) && !x.CallerRemoved
	return x.Leader == h.Leader || ordinaryRemoval && lists(h.State, x.Leader)
}

// split returns the fork that removed a member, if that member's history has not forked itself. Raft's terms can be compared only then.
func (r relation) split(member uint64) *peerspb.Fork {
	if i := slices.IndexFunc(r.theirs, func(f *peerspb.Fork) bool { return removes(f, member) }); i >= 0 && len(r.ours) == 0 {
		return r.theirs[i]
	}
	return nil
}

// yield returns the note of a member that gives way. The next start needs it to tell whether the other history has all its writes.
func (r relation) yield(h History, to Answer, why string) *peerspb.Supersession {
	y := &peerspb.Supersession{Why: why, Split: r.split(h.Member), Revision: to.State.Revision, Lineage: to.State.Lineage, Ranked: r.loses}
	for _, f := range r.theirs {
		y.Forks = append(y.Forks, f.Id)
	}
	return y
}

// givesWay reports whether this member must stop for a rival that has a leader, if nothing ranks the two. Only a side with a majority of
// the peers may serve. If no side has one, both stop, unless a restore breaks the tie in a pair.
func (h History) givesWay(r relation, rival *peerspb.State, s Survey, peers Peers) bool {
	sides := h.sides(rival, s, peers)
	winner := nobody
	// Spares belong to no side. So if no side has a majority of the whole list, only the wanted peers count.
	for _, n := range []uint32{uint32(len(peers)), max(h.Wanted, rival.Wanted), min(h.Wanted, rival.Wanted)} {
		winner = cmp.Or(winner, majority(sides[:min(n, uint32(len(sides)))]))
	}
	switch {
	case h.Leader != 0:
		winsTie := r.foreign && h.isRestoredPair(rival)
		return winner == them || winner == nobody && !winsTie
	case winner == them:
		return true
	}
	// A member without a leader follows the fork that removed it, unless its own side is about to elect one.
	running := s.where(func(a Answer) bool { return h.Shares(a) && isVoter(h.State, a.State.Member) })
	mayElect := len(running) > countVoters(h.State)/2
	return r.split(h.Member) != nil && !mayElect
}

// isRestoredPair reports whether this member of a pair was restored without a rival of another cluster. It never holds for both.
func (h History) isRestoredPair(rival *peerspb.State) bool {
	return h.Wanted == 2 && rival.Wanted == 2 && !h.Founding && restoredWithout(h.State, rival)
}

type side int

const (
	nobody side = iota
	us
	them
)

// sides returns the side of each peer. A silent peer is on the side that has it as a voter, unless both have.
func (h History) sides(rival *peerspb.State, s Survey, peers Peers) []side {
	all := make([]side, len(peers))
	for i, p := range peers {
		var a Answer
		if j := slices.IndexFunc(s, func(a Answer) bool { return a.URL == p.URL }); j >= 0 {
			a = s[j]
		}
		ours, theirs := votesAt(h.State, p.URL), votesAt(rival, p.URL)
		runsWithRival := a.isMember() && a.State.Cluster == rival.Cluster && lists(rival, a.State.Member)
		switch {
		case h.Shares(a), a.isSilent() && ours && !theirs:
			all[i] = us
		case runsWithRival, a.isSilent() && theirs && !ours:
			all[i] = them
		}
	}
	return all
}

func majority(all []side) side {
	for _, s := range []side{us, them} {
		if len(filter(all, func(x side) bool { return x == s })) > len(all)/2 {
			return s
		}
	}
	return nobody
}

func isVoter(s *peerspb.State, member uint64) bool {
	return slices.ContainsFunc(s.Members, func(m *peerspb.Member) bool { return m.Id == member && !m.Learner })
}

func votesAt(s *peerspb.State, url string) bool {
	return slices.ContainsFunc(s.Members, func(m *peerspb.Member) bool { return !m.Learner && slices.Contains(m.PeerUrls, url) })
}

// IsAheadOf reports whether a cluster serves that has all writes of a superseded server, and more. That server may then give up its data.
// The exception is a restore that the cluster has not seen: it was meant to drop those later writes.
func (s Survey) IsAheadOf(kept *lineage.Lineage) bool {
	led, _ := s.Led() // of several clusters none counts
	theirs := lineageOf(led)
	return lineage.Compare(kept, theirs) == lineage.Behind && theirs.KnowsRestoreOf(kept)
}

// MayRevive returns nil if the superseded server with the state own may recover. The survey must include it. A recovery beside a leader
// would make a second cluster, and one from any but the newest server would lose writes without need.
func (s Survey) MayRevive(own *peerspb.State) error {
	if led := s.where(Answer.hasLeader); len(led) > 0 {
		return fmt.Errorf("a diverged history is being served: %v. To discard it and use the data of this server, stop those servers first", led)
	}
	if newest := slices.MaxFunc(s.keeping(own), byAge); newest.State != own {
		return fmt.Errorf("%s has the newest data of this history: run the command there", newest.Name)
	}
	return nil
}

// keeping returns the superseded servers that have the history of own.
func (s Survey) keeping(own *peerspb.State) Survey {
	return s.where(func(a Answer) bool {
		x := a.State
		if x == own {
			return true
		}
		if !a.isSuperseded() {
			return false
		}
		sameBeginning := x.Cluster == own.Cluster && x.GetOrigin() == own.GetOrigin()
		knowEachOther := lists(own, x.Member) && lists(x, own.Member)
		return sameBeginning && knowEachOther && sameForks(x.Forks, own.Forks)
	})
}

// Remains is what a damaged server can still tell of its history.
type Remains struct {
	// Cluster is 0 if it cannot be read. Origin is nil then, and also without a Raft log.
	Cluster uint64
	Origin  *uint64
	Forks   []*peerspb.Fork
	// End is the newest batch that is known to be committed. It is never nil. Its position is 0 if no batch can be read.
	End *peerspb.End
	// Point is that of the End, or unknown.
	Point lineage.Point
	// Diverged is set if the server has met another history. The leader may have scrubbed the batch that shows it.
	Diverged bool
	// Doubt is set if the files themselves show that no comparison can be trusted.
	Doubt error
}

// ErrAhead means that a damaged server has a committed batch which its cluster lacks.
var ErrAhead = errors.New("writes that the cluster lacks")

// CoveredBy returns nil if a leader's history has all the writes of the damaged data. The survey must have asked about r.End.
//
// The server sets its data aside after a nil. So each case that cannot prove the writes to be elsewhere is an error: the other members
// may run on old copies, or may have been recovered, and then the damaged data has the only copy of some writes.
func (r Remains) CoveredBy(leader *peerspb.State) error {
	switch {
	case r.Doubt != nil:
		return r.Doubt
	case leader == nil || leader.LacksEnd == nil:
		return errors.New("the leader has not compared its log with this data: it is unreachable, or has no quorum")
	case r.Cluster == 0 && r.End.Position == 0:
		return nil // not even keelson repair would find a write
	case r.Cluster == 0:
		return errors.New("this data no longer says which cluster it belongs to")
	case r.Cluster != leader.Cluster || r.Origin != nil && *r.Origin != leader.GetOrigin():
		return fmt.Errorf("%s leads a different cluster than the one that this data belongs to", leader.Name)
	case !sameForks(r.Forks, leader.Forks):
		return errors.New("the cluster was recovered after this data was written, so the cluster may lack the last writes in this data")
	case lineageOf(leader).Judge(r.Point).Lost():
		return fmt.Errorf("this server has %w", ErrAhead)
	case leader.GetLacksEnd(): // the histories have parted, and the lineage does not show entries that are unreadable or unapplied
		return fmt.Errorf("this server may have %w", ErrAhead)
	case r.Diverged && !lineageOf(leader).Judge(r.Point).Settled(): // Raft has met another history, so only the lineage can clear it
		return fmt.Errorf("this server may have %w", ErrAhead)
	}
	return nil
}

// Leader returns the answer of the leader that the given member knows, or nil.
func (s Survey) Leader(led *peerspb.State) *peerspb.State {
	for _, a := range s.where(Answer.isMember) {
		if a.State.Cluster == led.Cluster && a.State.Member == led.Leader {
			return a.State
		}
	}
	return nil
}
