package archive

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/lineage"
)

// A timeline has buried writes if the store lacks them, and no operator has given them up. Package standing decides that from the names
// and the notes alone. So the server that must keep such a timeline and the restore that must not pass over it always agree.

// Copy describes the timeline to package standing.
func (t *Timeline) Copy() standing.Copy {
	c := standing.Copy{Revision: t.Reached.Revision, Point: t.Lineage.Point(), Accepted: t.Noted(Accepted)}
	c.Timeline = &standing.Timeline{
		Lineage: t.Lineage, Number: t.ID.Number, Rank: t.Rank, Origin: origins[t.Reason],
		Began: t.Began.Revision, Reached: t.Reached.Revision, Branch: t.Trunk != nil, Contained: t.Noted(Contained),
	}
	for _, span := range t.Spans {
		c.Revision = span.Last.Revision
		c.Timeline.Spans = append(c.Timeline.Spans, standing.Span{First: span.First.Revision, Last: span.Last.Revision})
	}
	return c
}

var origins = map[Reason]standing.Origin{Restored: standing.AfterRestore, Gap: standing.AfterGap}

// Copies returns the Copy of each timeline.
func (s *StoreBackup) Copies() []standing.Copy {
	copies := make([]standing.Copy, len(s.Timelines))
	for i, t := range s.Timelines {
		copies[i] = t.Copy()
	}
	return copies
}

// Standings returns how each timeline, and then each of the other copies, stands to the store that writes the given timeline. If that is
// nil, the store is about to begin one.
func (s *StoreBackup) Standings(own *Timeline, others ...standing.Copy) []standing.Standing {
	copies := s.Copies()
	store := standing.Reference{AnyCluster: true, Timeline: &standing.Timeline{Number: math.MaxInt64}}
	if own != nil {
		c := own.Copy()
		store.Revision, store.Lineage, store.Timeline = c.Revision, own.Lineage, c.Timeline
		if i := slices.Index(s.Timelines, own); i >= 0 {
			copies[i] = c
		}
	}
	return standing.Of(store, append(copies, others...))
}

// Buried returns the timelines whose writes need an operator, for the store that writes the given one. The argument may be nil.
func (s *StoreBackup) Buried(own *Timeline) (buried []*Timeline) {
	for i, found := range s.Standings(own) {
		if found.Lacked() {
			buried = append(buried, s.Timelines[i])
		}
	}
	return buried
}

// Follows reports whether t goes on with the history of an older timeline, after a gap.
func (t *Timeline) Follows(older *Timeline) bool {
	return t.Copy().Timeline.Follows(older.Copy().Timeline)
}

// BuriedError means that the newest timeline lacks writes that others have. The caller must choose a timeline.
type BuriedError struct {
	Newest *Timeline
	Buried []*Timeline
}

func (e *BuriedError) Error() string {
	return fmt.Sprintf("the store was rolled back: its newest timeline %s reaches %s, but lacks the writes of %s",
		e.Newest.ID, e.Newest.Reached, DescribeLacked(e.Newest.Lineage, e.Buried))
}

// Describe names timelines, and says how far they reach.
func Describe(timelines []*Timeline) string { return DescribeLacked(nil, timelines) }

// DescribeLacked is like Describe. If it can, it also says which of their writes a store lacks.
func DescribeLacked(store *lineage.Lineage, timelines []*Timeline) string {
	const most = 5
	var all []string
	for _, t := range timelines[:min(len(timelines), most)] {
		text := fmt.Sprintf("timeline %s, which reaches %s", t.ID, t.Reached)
		if loss := store.LossTo(t.Lineage); loss != (lineage.Loss{}) {
			text += " and alone has " + loss.String()
		}
		all = append(all, text)
	}
	if more := len(timelines) - most; more > 0 {
		all = append(all, fmt.Sprintf("%d more", more))
	}
	return strings.Join(all, ", and ")
}

// Newest returns the timeline of the newest moment. It returns a *BuriedError if that moment passes over the writes of another one.
func (s *StoreBackup) Newest(ctx context.Context, identities []age.Identity) (*Timeline, error) {
	if err := s.FindBranches(ctx, identities); err != nil {
		return nil, err
	}
	end, err := newest(s.Timelines, false)
	if err != nil {
		return nil, err
	}
	if buried := s.Buried(end.timeline); len(buried) > 0 {
		return nil, &BuriedError{end.timeline, buried}
	}
	return end.timeline, nil
}
