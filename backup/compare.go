package backup

import (
	"cmp"
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// This file compares a store with the backups in a target (invariant 6).

// State is a store at one moment.
type State struct {
	Cluster  uint64
	Revision int64
	// Lineage is nil unless the store is a Keelson that knows where it comes from.
	Lineage *lineage.Lineage
}

// markOf returns the mark that a backup of the store's cluster should have. guess says that an unknown backup seems to be ahead.
func (s State) markOf(b Backup, guess bool) Mark {
	switch v := s.Lineage.Judge(b.Point); {
	case b.Mark == Accepted:
	case v.Settled():
		return ""
	case v.Lost(), v == lineage.Unknown && (guess || lineage.GuessLacks(s.Revision, b.Revision)):
		return Buried
	}
	return b.Mark
}

// Review corrects the marks of the cluster's backups in a listing, which must be older than s. If the target is not nil, Review also
// stores the changes there. It returns the first error of a new mark.
func (s State) Review(ctx context.Context, t Target, all []Backup) error {
	return s.review(ctx, t, all, func(Backup) bool { return false })
}

func (s State) review(ctx context.Context, t Target, all []Backup, seemsAhead func(Backup) bool) (failed error) {
	for i, b := range all {
		if b.Cluster != s.Cluster {
			continue
		}
		switch all[i].Mark = s.markOf(b, seemsAhead(b)); {
		case all[i].Mark == b.Mark || t == nil || failed != nil:
		case all[i].Mark == Buried:
			failed = PutMark(ctx, t, b, Buried)
		case s.Lineage.Judge(b.Point) == lineage.Has:
			_ = t.Remove(ctx, b.Name()+string(Buried)) // only the listings of commands show a mark that stays
		}
	}
	return failed
}

// forgive is like Review without a target, but marks nothing. The listing may be newer than s.
func (s State) forgive(all []Backup) {
	for i, b := range all {
		if b.Mark == Buried {
			all[i].Mark = s.markOf(b, false)
		}
	}
}

// FindBuried returns the loss that a reviewed listing shows, or nil. The backups of another cluster count if they are of a relative of
// the store, because a restore may change the cluster's ID. That may be a clone which goes on, so one accepted backup settles its later ones.
func (s State) FindBuried(ctx context.Context, t Target, all []Backup) *BuriedError {
	b, ok := furthestBuried(ofCluster(s.Cluster, all))
	if !ok {
		lacked := slices.DeleteFunc(slices.Clone(all), func(b Backup) bool {
			return b.Cluster == s.Cluster || s.Lineage.Judge(b.Point) != lineage.Lacks
		})
		accepted := withMark(lacked, Accepted)
		lacked = slices.DeleteFunc(lacked, func(b Backup) bool {
			return slices.ContainsFunc(accepted, func(a Backup) bool { return a.Cluster == b.Cluster && a.Point.Restored == b.Point.Restored })
		})
		if len(lacked) == 0 {
			return nil
		}
		b = slices.MaxFunc(lacked, byRevision)
	}
	e := &BuriedError{Backup: b, ofOther: !ok}
	if s.Lineage.Judge(b.Point).Lost() {
		theirs, _ := ReadLineage(ctx, t, b) // the point alone proves the loss
		e.Loss = cmp.Or(s.Lineage.LossTo(theirs), lineage.Loss{Last: b.Point.Tally.Revision, Settings: b.Point.Tally.Revision == 0})
	}
	return e
}

// recall returns the names of the backups that the store has, although its list has dropped their generations. The list of a later
// backup that the store has may still know them.
func (s State) recall(ctx context.Context, t Target, own []Backup) map[string]bool {
	own = slices.DeleteFunc(slices.Clone(own), func(b Backup) bool { return !s.Lineage.Related(b.Point) })
	slices.SortFunc(own, func(a, b Backup) int { return cmp.Compare(b.Point.Number, a.Point.Number) })
	recalled := map[string]bool{}
	var next Backup // the oldest so far that the store has
	var older *lineage.Lineage
	for _, b := range own {
		v := s.Lineage.Judge(b.Point)
		if v == lineage.Forgotten && older.Judge(b.Point) != lineage.Has {
			older, _ = ReadLineage(ctx, t, next) // the backup stays, and the next one tries again
		}
		if recalled[b.Name()] = v == lineage.Forgotten && older.Judge(b.Point) == lineage.Has; v == lineage.Has || recalled[b.Name()] {
			next = b
		}
	}
	return recalled
}

// furthestBuried returns the buried backup with the highest revision.
func furthestBuried(own []Backup) (Backup, bool) {
	buried := withMark(own, Buried)
	if len(buried) == 0 {
		return Backup{}, false
	}
	return buried[0], true
}

// BuriedError means that a backup has writes that the store lacks. It wraps ErrFutureBackups.
type BuriedError struct {
	// Backup is the buried backup with the highest revision.
	Backup Backup
	// Loss is zero if the loss is not certain.
	Loss lineage.Loss

	ofOther bool // the backup is of another cluster
}

func (e *BuriedError) Error() string {
	text := e.Loss.In("the snapshot "+e.Backup.Name()) + ": the store was rolled back to before that snapshot, or a clone uses this destination"
	if e.ofOther {
		return text + ". A clone needs a destination of its own"
	}
	return text + ", so no snapshot is removed"
}

func (e *BuriedError) Unwrap() error { return ErrFutureBackups }
