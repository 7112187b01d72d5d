package standing

import (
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
	// Covered: a timeline has all the writes, and answers for them (SG3).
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

// Store is what the copies are compared with: a running store, or a moment that a restore would choose.
type Store struct {
	// AnyCluster is set if Cluster is not known (SG6).
	Cluster    uint64
	AnyCluster bool
	Revision   int64
	// Lineage is nil if it is not known.
	Lineage *lineage.Lineage
	// Timeline is the one that the store writes, or nil (SG2). If that is among the copies, the pointers are equal.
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
