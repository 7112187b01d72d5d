package archive

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/storage/headroom"
)

// This file decides which timelines have buried writes (rule AR7). A timeline that is not the store's own is settled in one of four ways:
//
//   - The next timeline began after a gap, at the same revision or a higher one, and nothing has raised it. So the store only went on.
//   - A later timeline began with a restore, and this one has not gone on since that restore read the backup. A restore passes over
//     writes only if an operator says so. That counts for the restored store and its successors, but not for a store that began earlier and
//     goes on: the restore was then a drill.
//   - It began with a restore, and has no write of its own.
//   - A note has its end: an operator has accepted the loss, or the store has that end in its log.

// Buried returns the timelines with writes that the given one lacks, and whose loss nobody has accepted. The argument may be nil.
func (s *Store) Buried(own *Timeline) []*Timeline {
	began := int64(math.MaxInt64)
	if own != nil {
		began = s.beforeGaps(own).ID.Number
	}
	return slices.DeleteFunc(slices.Clone(s.Timelines), func(t *Timeline) bool { return t == own || s.settled(t, began) })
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

// settled reports whether t has no buried writes, for a store whose history began with the given claim.
func (s *Store) settled(t *Timeline, began int64) bool {
	switch {
	case t.Head() == nil && t.Trunk == nil: // nothing can be restored
		return true
	case t.Noted(Accepted), t.Noted(Contained), t.Reason == Restored && t.Reached.Revision == t.Began.Revision:
		return true
	}
	return slices.ContainsFunc(s.Timelines, func(n *Timeline) bool { return n.Follows(t) || n.ID.Number <= began && n.replaces(t) })
}

// Follows reports whether t goes on with the history of an older timeline, after a gap. A recovery or an accepted loss raises the
// revision, which then proves nothing.
func (t *Timeline) Follows(older *Timeline) bool {
	from, to := older.Reached.Revision, t.Began.Revision
	return t.Reason == Gap && t.ID.Number == older.Rank+1 && from <= to && !headroom.Between(from, to)
}

// replaces reports whether t began with a restore that knew all of an older timeline. The revision of the restore shows how far the backup
// reached then. An operator may have chosen a revision without that headroom.
func (t *Timeline) replaces(older *Timeline) bool {
	known := t.Began.Revision - headroom.Revisions
	if known < 1 {
		known = t.Began.Revision
	}
	return t.Reason == Restored && t.ID.Number > older.Rank && older.Reached.Revision <= known
}

// BuriedError means that the newest timeline lacks writes that others have. The caller must choose a timeline.
type BuriedError struct {
	Newest *Timeline
	Buried []*Timeline
}

func (e *BuriedError) Error() string {
	return fmt.Sprintf("the store went back in time: its newest timeline %s reaches %s, but lacks the writes of %s", e.Newest.ID, e.Newest.Reached, Describe(e.Buried))
}

// Describe names timelines, and says how far they reach.
func Describe(timelines []*Timeline) string {
	const most = 5
	var all []string
	for _, t := range timelines[:min(len(timelines), most)] {
		all = append(all, fmt.Sprintf("timeline %s, which reaches %s", t.ID, t.Reached))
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
