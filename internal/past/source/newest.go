package source

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// NewerSnapshotError means that a snapshot beside a continuous backup has writes that the backup lacks.
type NewerSnapshotError struct {
	// Place is the path or URL of the folder, with its slash.
	Place    string
	Snapshot backup.Backup
	// Timeline has the newest moment of the continuous backup.
	Timeline *archive.Timeline
}

func (e *NewerSnapshotError) Error() string {
	if e.Snapshot.Mark == backup.Buried || e.Snapshot.Revision <= e.Timeline.Head().Last.Revision {
		return fmt.Sprintf("the store was rolled back: its timeline %s reaches %s, but lacks the writes of the snapshot %s%s",
			e.Timeline.ID, e.Timeline.Head().Last, e.Place, e.Snapshot.Name())
	}
	return fmt.Sprintf("the snapshot %s%s has revision %d, so it is newer than the continuous backup, whose timeline %s ends at %s",
		e.Place, e.Snapshot.Name(), e.Snapshot.Revision, e.Timeline.ID, e.Timeline.Head().Last)
}

// checkNewest returns an *archive.BuriedError or a *NewerSnapshotError if the place has data that the newest moment lacks.
func (c *continuous) checkNewest(ctx context.Context) error {
	if c.timeline != "" {
		return nil
	}
	t, err := c.store.Newest(ctx, c.identities)
	target, hasSnapshots := c.listed.Place().(backup.Target)
	if err != nil || !hasSnapshots {
		return err
	}
	all, err := Snapshots(ctx, target)
	switch {
	case errors.Is(err, backup.ErrForbidden):
		c.notes = []string{fmt.Sprintf("A snapshot may be newer than the continuous backup. These credentials cannot %v.", err)}
	case err != nil:
		return fmt.Errorf("look for newer snapshots: %w", err)
	}
	var newer *NewerSnapshotError
	for _, b := range all {
		if c.lacks(t, b) && (newer == nil || b.Revision >= newer.Snapshot.Revision) {
			newer = &NewerSnapshotError{target.String(), b, t}
		}
	}
	if n := len(all); n > 0 && all[n-1].Mark != backup.Accepted && t.Lineage.Judge(all[n-1].Point) == lineage.Foreign {
		c.notes = []string{fmt.Sprintf("The last snapshot in this destination, %s, is of another store, and is not restored.", all[n-1].Name())}
	}
	if newer != nil {
		return newer
	}
	return nil
}

// lacks reports whether a timeline lacks writes of a snapshot that nobody has given up.
func (c *continuous) lacks(t *archive.Timeline, b backup.Backup) bool {
	// The store's other timelines are settled, or there would be a BuriedError. A foreign snapshot may be of a store that has
	// replaced this one, which only the revisions suggest.
	has := func(other *archive.Timeline) bool { return other.Lineage.Judge(b.Point) == lineage.Has }
	reached := t.Head().Last.Revision
	switch v := t.Lineage.Judge(b.Point); {
	case b.Mark == backup.Accepted, v.Settled(), slices.ContainsFunc(c.store.Timelines, has):
		return false
	case v == lineage.Lacks:
		return true
	case b.Mark == backup.Buried:
		return !lineage.GuessRaised(b.Revision, reached) // a restore since then was an operator's choice
	}
	return lineage.GuessLacks(reached, b.Revision) && !hasRevision(c.listed, b.Revision) // else it is of that timeline, or of that store
}

func hasRevision(c *archive.Catalog, revision int64) bool {
	has := func(s archive.Span) bool { return s.First.Revision <= revision && revision <= s.Last.Revision }
	return slices.ContainsFunc(c.Stores, func(s *archive.Store) bool {
		return slices.ContainsFunc(s.Timelines, func(t *archive.Timeline) bool { return slices.ContainsFunc(t.Spans, has) })
	})
}

// PassesOver reports whether an error of CheckNewest says that the place has other data that may be newer.
func PassesOver(err error) bool {
	return errors.As(err, new(*archive.BuriedError)) || errors.As(err, new(*NewerSnapshotError)) || errors.Is(err, archive.ErrContested)
}

// NewestWhole returns the newest timeline that has a span, or nil.
func NewestWhole(s *archive.Store) *archive.Timeline {
	if i := slices.IndexFunc(s.Timelines, func(t *archive.Timeline) bool { return t.Head() != nil }); i >= 0 {
		return s.Timelines[i]
	}
	return nil
}

// Contested reports whether a reader must choose a timeline.
func Contested(s *archive.Store) bool { return s.Timelines[0].Contested && len(s.Timelines) > 1 }
