// Package standing answers one question: does this backup have writes that the store lacks?
//
// [Of] takes a [Reference], which describes the store, and its copies, which are snapshots and timelines. It returns a [Standing] for
// each copy. The retention, the conditions, a restore and a recovery only switch on that. The package has no clock and no I/O, and it
// knows no format of a backup.
//
// A timeline is one unbroken history in a continuous backup. Its claims say when and why it began, and its notes have what servers and
// operators have said of it since: see package archive. A drill is a restore for practice, beside a store that goes on.
//
// # How a copy is judged
//
//  1. The lineage decides if it can. Otherwise a copy is suspect if a server has seen that the store lacks it, or if its revision is
//     higher. A later raise of the store's revision does not end what a server has seen.
//  2. A copy that the store lacks is covered if a timeline has all its writes. The operator then hears only of that timeline.
//
// All callers get the same answer, unless they know less. One that does not know the store's timeline or its cluster ID must judge by
// revisions where the others need not: see the fields of Reference.
package standing

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Standing says how a copy stands to a store.
type Standing string

// The store has the writes of these copies, or nothing speaks against that.
const (
	// Held: the lineage proves it.
	Held Standing = "held"
	// Inherited: the lineage proves it, but a restore lies between the two. One of them may be a drill.
	Inherited Standing = "inherited"
	// Assumed: there is no lineage, and the store seems to have gone on from the copy.
	Assumed Standing = "assumed"
	// Forgotten is like Assumed, but the store's lineage has dropped the copy's generation.
	Forgotten Standing = "forgotten"
	// Raised: the lineage cannot tell, and the revision was raised after the copy. A restore may have given up its writes.
	Raised Standing = "raised"
)

// The store may lack the writes of these copies, but they need no operator.
const (
	// Waived: a restore has given them up.
	Waived Standing = "waived"
	// Accepted: an operator has given the copy up, with keelson backup accept.
	Accepted Standing = "accepted"
	// Covered: a timeline has all the writes, so only that timeline is reported.
	Covered Standing = "covered"
	// Empty: the timeline has no moment, or no write of its own.
	Empty Standing = "empty"
	// Foreign: the copy is of another store.
	Foreign Standing = "foreign"
)

// These copies need an operator.
const (
	// Buried: the copy has writes that the store lacks.
	Buried Standing = "buried"
	// Suspect: the lineage cannot tell, and the copy may have such writes.
	Suspect Standing = "suspect"
)

// Proven reports whether the store certainly has the copy's writes.
func (s Standing) Proven() bool { return s == Held || s == Inherited }

// Own reports whether the copy counts as a part of the store's past.
func (s Standing) Own() bool { return s.Proven() || s == Assumed || s == Forgotten || s == Raised }

// Lacked reports whether the copy must be kept, reported, and not passed over.
func (s Standing) Lacked() bool { return s == Buried || s == Suspect }

// Reference is what the copies are compared with: a running store, or a moment that a restore would choose.
type Reference struct {
	// Cluster is the store's cluster ID. A snapshot with another ID counts only if its lineage shows it to be of a relative. It cannot
	// simply be ignored, because a restore may change the ID.
	Cluster uint64
	// AnyCluster is set if Cluster is not known, as to a reader of a continuous backup. To that reader, the snapshot of an unrelated
	// store may be that of a successor, so it is judged as if it had no lineage. The reader cannot tell a clone either, so it asks about
	// each snapshot.
	AnyCluster bool
	Revision   int64
	// Lineage is nil if it is not known.
	Lineage *lineage.Lineage
	// Timeline is the one that the store writes. If that is among the copies, the pointers are equal. If it is nil, timelines without
	// a lineage are compared by their revisions.
	Timeline *Timeline
}

// Copy is a snapshot or a timeline.
type Copy struct {
	// Cluster is that of a snapshot.
	Cluster uint64
	// Revision and Point are those of the last moment that can be restored.
	Revision int64
	Point    lineage.Point
	// Accepted is set if an operator has given the copy up.
	Accepted bool
	Seen     Observation
	// Timeline is nil for a snapshot.
	Timeline *Timeline
}

// Observation is what a server has found out about a copy by other means than the store's lineage.
type Observation int

const (
	// InStore: the store has all writes of the copy. That overrules the lineage, which lags behind the log.
	InStore Observation = iota + 1
	// Missing: the store lacked writes of the copy at some time. The lineage overrules that, because the writes may have returned.
	Missing
)

// Timeline has what the claims and the notes say of a timeline.
type Timeline struct {
	// OtherStore is set if the timeline has the ID of another store.
	OtherStore bool
	Lineage    *lineage.Lineage
	// Number is that of the first claim, and Rank that of the highest.
	Number, Rank int64
	Origin       Origin
	// Began is the revision of the first claim. Reached is the highest that an object names.
	Began, Reached int64
	// Spans has the revisions that can be restored.
	Spans []Span
	// Branch is set if the timeline is the loose end of a fork. It has writes even without a span.
	Branch bool
	// Contained is set if the server of another timeline has found this one's end in its log.
	Contained bool
}

// Span is a range of revisions, with both ends.
type Span struct{ First, Last int64 }

func (t *Timeline) whole() bool        { return len(t.Spans) > 0 }
func (t *Timeline) onlyRestored() bool { return t.Origin == AfterRestore && t.Reached == t.Began }

func (t *Timeline) hasRevision(revision int64) bool {
	return slices.ContainsFunc(t.Spans, func(s Span) bool { return s.First <= revision && revision <= s.Last })
}

// Origin says why a timeline began. It is zero for the reasons that say nothing about older timelines.
type Origin int

const (
	// AfterRestore: the store was restored.
	AfterRestore Origin = iota + 1
	// AfterGap: the store had scrubbed the entries that the older timeline lacked.
	AfterGap
)

// Of returns the standing of each copy. The newer of two timelines must come first.
func Of(s Reference, copies []Copy) []Standing {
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
func OfOne(s Reference, c Copy) Standing { return Of(s, []Copy{c})[0] }

// judged is a copy with its standing so far.
type judged struct {
	Copy
	standing *Standing
}

type judge struct {
	store     Reference
	timelines []Copy
	// covers has the timelines that may cover another copy. An accepted one is not among them: it may expire first, and the other
	// copy's writes would be lost without a word. Besides, the store may still have had those writes when the operator accepted the
	// loss, as with a drill.
	covers []judged
	// accepted has the clones of which an operator has accepted a snapshot. That snapshot stands for all others of its clone. A clone
	// may go on making snapshots, and the operator would otherwise have to accept each one.
	accepted map[clone]bool
}

// A clone is a store with another cluster ID, from one of its restores to the next.
type clone struct {
	cluster  uint64
	restored int64
}

func cloneOf(c Copy) clone { return clone{c.Cluster, c.Point.Restored} }

func newJudge(s Reference, copies []Copy) *judge {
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

// alone returns the standing of a copy, whether or not a timeline covers it.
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
	ofAcceptedClone := c.Timeline == nil && found.Lacked() && j.accepted[cloneOf(c)]
	if c.Accepted || ofAcceptedClone {
		return Accepted
	}
	return found
}

// byWrites judges a copy by the lineage if that can tell, and otherwise by observations, claims and revisions.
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

// byClaims judges a timeline of which the lineage says nothing. A server begins a timeline only if its log continues no other one. So
// every other timeline may have lost writes, and is suspect until a note or a claim explains it.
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
	restored := Reference{Revision: c.Revision, Lineage: c.Timeline.Lineage, Timeline: c.Timeline}
	return c.Timeline.onlyRestored() && slices.ContainsFunc(Of(restored, j.timelines), Standing.Lacked)
}

// Follows reports whether t goes on with the history of an older timeline, after a gap.
func (t *Timeline) Follows(older *Timeline) bool {
	if t.Origin != AfterGap || t.Number != older.Rank+1 {
		return false
	}
	found := OfOne(Reference{Revision: t.Began, Lineage: t.Lineage}, Copy{Revision: older.Reached, Point: older.Lineage.Point()})
	return found.Own() && found != Raised
}

// coveredTimeline reports whether another timeline has all writes of c. Of two with the same writes, the newer one covers the older.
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

// amongTimelines returns the standing of a snapshot that the store lacks. That is Covered if a timeline has all its writes.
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
