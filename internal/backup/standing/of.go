package standing

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Of returns the standing of each copy. The newer of two timelines must come first.
func Of(s Store, copies []Copy) []Standing {
	j := newJudge(s, copies)
	found := make([]Standing, len(copies))
	for i, c := range copies {
		if found[i] = j.alone(c); c.Timeline != nil && found[i] != Accepted {
			j.covers = append(j.covers, judged{c, &found[i]})
		}
	}
	for i, c := range copies {
		if c.Timeline != nil && found[i].Lacked() && j.coveredTimeline(judged{c, &found[i]}) {
			found[i] = Covered
		}
	}
	for i, c := range copies {
		if c.Timeline == nil && found[i].Lacked() {
			found[i] = j.amongTimelines(judged{c, &found[i]})
		}
	}
	findRaises(s.Revision, copies, found)
	return found
}

// OfOne is Of for a copy by itself.
func OfOne(s Store, c Copy) Standing { return Of(s, []Copy{c})[0] }

// judged is a copy with its standing so far.
type judged struct {
	Copy
	standing *Standing
}

type judge struct {
	store     Store
	timelines []Copy
	// covers has the timelines that may cover another copy (SG4).
	covers []judged
	// accepted has the clones of which an operator has accepted a snapshot (SG5).
	accepted map[clone]bool
}

// A clone is a store with another cluster ID, from one of its restores to the next.
type clone struct {
	cluster  uint64
	restored int64
}

func cloneOf(c Copy) clone { return clone{c.Cluster, c.Point.Restored} }

func newJudge(s Store, copies []Copy) *judge {
	j := &judge{store: s, accepted: map[clone]bool{}}
	for _, c := range copies {
		switch {
		case c.Timeline != nil:
			j.timelines = append(j.timelines, c)
		case c.Accepted && !s.AnyCluster && c.Cluster != s.Cluster && j.byWrites(c).Lacked():
			j.accepted[cloneOf(c)] = true
		}
	}
	return j
}

// alone returns the standing of a copy before SG3 is applied.
func (j *judge) alone(c Copy) Standing {
	switch t := c.Timeline; {
	case t == nil:
	case t.OtherStore:
		return Foreign
	case t == j.store.Timeline:
		return Held
	case !t.whole() && !t.Branch:
		return Empty
	}
	found := j.byWrites(c)
	if c.Accepted || c.Timeline == nil && found.Lacked() && j.accepted[cloneOf(c)] {
		return Accepted
	}
	return found
}

// byWrites implements SG1.
func (j *judge) byWrites(c Copy) Standing {
	s := j.store
	verdict := s.Lineage.Judge(c.Point)
	stranger := c.Timeline == nil && c.Cluster != s.Cluster && !s.Lineage.Related(c.Point)
	had := c.Seen == InStore || verdict == lineage.Has
	switch {
	case stranger && !s.AnyCluster:
		return Foreign
	case had && c.Point.Restored == s.Lineage.Point().Restored:
		return Held
	case had:
		return Inherited
	case verdict == lineage.Waived:
		return Waived
	case verdict.Lost() && !stranger:
		return Buried
	case c.Timeline != nil && s.Timeline != nil:
		return j.byClaims(c.Timeline)
	case c.Seen == Missing:
		return Suspect
	case c.Timeline != nil && j.wasIdleDrill(c):
		return Empty
	case lineage.GuessLacks(s.Revision, c.Revision):
		return Suspect
	case verdict == lineage.Foreign:
		return Foreign
	case verdict == lineage.Forgotten:
		return Forgotten
	}
	return Assumed
}

// byClaims implements SG2.
func (j *judge) byClaims(t *Timeline) Standing {
	began := j.store.Timeline // the oldest timeline whose history the store goes on with
	for _, older := range j.timelines {
		if !older.Timeline.OtherStore && began.Follows(older.Timeline) {
			began = older.Timeline
		}
	}
	// A restore gives up what it knew, for the restored store and its successors. To a store that began earlier it was a drill.
	gaveUp := func(c Copy) bool {
		n := c.Timeline
		between := t.Rank < n.Number && n.Number <= began.Number
		return !n.OtherStore && n.Origin == AfterRestore && between && lineage.GuessWaived(t.Reached, n.Began)
	}
	restoredSince := t.Rank < began.Number && j.store.Lineage.Point().Restored != 0
	switch {
	case t.Contained:
		return Assumed
	case t.onlyRestored() && !restoredSince:
		return Empty
	case slices.ContainsFunc(j.timelines, gaveUp):
		return Waived
	}
	return Suspect
}

// wasIdleDrill reports whether a restore has no writes of its own, and another timeline has gone on without it.
func (j *judge) wasIdleDrill(c Copy) bool {
	restored := Store{Revision: c.Revision, Lineage: c.Timeline.Lineage, Timeline: c.Timeline}
	return c.Timeline.onlyRestored() && slices.ContainsFunc(Of(restored, j.timelines), Standing.Lacked)
}

// Follows reports whether t goes on with the history of an older timeline, after a gap.
func (t *Timeline) Follows(older *Timeline) bool {
	if t.Origin != AfterGap || t.Number != older.Rank+1 {
		return false
	}
	found := OfOne(Store{Revision: t.Began, Lineage: t.Lineage}, Copy{Revision: older.Reached, Point: older.Lineage.Point()})
	return found.Own() && found != Raised
}

// coveredTimeline reports whether another timeline has all writes of c (SG3). Of two with the same writes, the newer one covers the older.
func (j *judge) coveredTimeline(c judged) bool {
	return slices.ContainsFunc(j.covers, func(t judged) bool {
		switch {
		case t.Timeline.OtherStore:
			return false
		case *c.standing == Suspect && j.store.Timeline != nil && t.Timeline.Follows(c.Timeline):
			return true
		case !t.Timeline.whole() || *t.standing == Empty:
			return false
		}
		r := lineage.Compare(c.Timeline.Lineage, t.Timeline.Lineage)
		return r == lineage.Behind || r == lineage.Same && slices.Index(j.timelines, t.Copy) < slices.Index(j.timelines, c.Copy)
	})
}

// amongTimelines returns the standing of a snapshot that the store lacks (SG3).
func (j *judge) amongTimelines(c judged) Standing {
	onlyByRevision := *c.standing == Suspect && c.Seen != Missing && j.store.Timeline != nil
	covers := func(t judged) bool {
		verdict := t.Timeline.Lineage.Judge(c.Point)
		switch {
		case onlyByRevision && t.Timeline.hasRevision(c.Revision): // the snapshot seems to be of that timeline
			return true
		case t.Timeline.OtherStore, *t.standing == Empty:
			return false
		}
		// A doubt hides nothing if the timeline is reported itself.
		seemsLater := t.standing.Lacked() && t.Timeline.whole() && c.Revision <= t.Revision && !verdict.Lost()
		return verdict == lineage.Has || seemsLater
	}
	switch {
	case !slices.ContainsFunc(j.covers, covers):
		return *c.standing
	case onlyByRevision && j.store.Lineage.Judge(c.Point) == lineage.Foreign:
		return Foreign
	}
	return Covered
}

// findRaises finds the copies that are Raised. A busy store may be further from an old copy than a raise takes it. So each copy is
// compared with the next higher one that the store has.
func findRaises(revision int64, copies []Copy, found []Standing) {
	var own []int
	for i, s := range found {
		if s == Held || s == Assumed || s == Forgotten {
			own = append(own, i)
		}
	}
	slices.SortFunc(own, func(a, b int) int { return cmp.Compare(copies[b].Revision, copies[a].Revision) })
	for _, i := range own {
		if found[i] != Held && lineage.GuessRaised(copies[i].Revision, revision) {
			found[i] = Raised
		} else if found[i] != Forgotten {
			revision = min(revision, copies[i].Revision)
		}
	}
}
