package archive

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// This file decides which timelines have buried writes (rule AR7).

// Buried returns the timelines with writes that the given one lacks, and whose loss nobody has accepted. It leaves out a timeline if
// all its writes are in another timeline that is not accepted. The argument may be nil.
func (s *Store) Buried(own *Timeline) []*Timeline {
	return slices.DeleteFunc(slices.Clone(s.Timelines), func(t *Timeline) bool { return t == own || s.settled(t, own) })
}

func (s *Store) settled(t, own *Timeline) bool {
	if t.Head() == nil && t.Trunk == nil || t.Noted(Accepted) { // the first has nothing to restore
		return true
	}
	var v lineage.Verdict
	if own != nil {
		v = own.Lineage.Judge(t.Lineage.Point())
	}
	return v.Settled() || s.contained(t) || !v.Lost() && s.guessSettled(t, own)
}

// contained reports whether another timeline stands for t. Of two with the same writes, that is the newer one.
//
// An accepted timeline stands for no other. It may expire before t, and the store may still have had the writes of t when the operator
// accepted the loss, as with a drill.
func (s *Store) contained(t *Timeline) bool {
	newer := true
	for _, other := range s.Timelines {
		switch r := lineage.Compare(t.Lineage, other.Lineage); {
		case other == t:
			newer = false
		case other.Head() == nil, other.Noted(Accepted):
		case r == lineage.Behind, r == lineage.Same && newer:
			return true
		}
	}
	return false
}

// guessSettled is for a timeline that the lineage cannot judge. The names then settle it in one of four ways:
//
//   - The store has its end in its log.
//   - It began with a restore, and has no write of its own. That does not count for a store that a later restore has made.
//   - The next timeline began after a gap, and the store only went on.
//   - A later timeline began with a restore that knew all of it. That counts for the restored store and its successors, but not for
//     a store that began earlier and goes on: the restore was then a drill.
func (s *Store) guessSettled(t, own *Timeline) bool {
	began := int64(math.MaxInt64)
	if own != nil {
		began = s.beforeGaps(own).ID.Number
	}
	replaces := func(n *Timeline) bool {
		return n.Reason == Restored && t.Rank < n.ID.Number && n.ID.Number <= began && lineage.GuessWaived(t.Reached.Revision, n.Began.Revision)
	}
	restoredSince := t.Rank < began && own != nil && own.Lineage.Point().Restored != 0
	return t.Noted(Contained) || t.Reason == Restored && t.Reached.Revision == t.Began.Revision && !restoredSince ||
		slices.ContainsFunc(s.Timelines, func(n *Timeline) bool { return n.Follows(t) || replaces(n) })
}

// beforeGaps returns the oldest timeline whose history t goes on with. That may be t.
func (s *Store) beforeGaps(t *Timeline) *Timeline {
	for _, older := range s.Timelines {
		if t.Follows(older) {
			t = older
		}
	}
	return t
}

// Follows reports whether t goes on with the history of an older timeline, after a gap.
func (t *Timeline) Follows(older *Timeline) bool {
	if t.Reason != Gap || t.ID.Number != older.Rank+1 {
		return false
	}
	v := t.Lineage.Judge(older.Lineage.Point())
	return v == lineage.Has || !v.Lost() && v != lineage.Waived && lineage.GuessFollows(older.Reached.Revision, t.Began.Revision)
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
func (s *Store) Newest(ctx context.Context, identities []age.Identity) (*Timeline, error) {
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
