package restore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/archive"
)

// NewerSnapshotError means that a snapshot beside a continuous backup has writes that the backup lacks.
type NewerSnapshotError struct {
	// Snapshot is the path or URL, and Revision is the snapshot's.
	Snapshot string
	Revision int64
	// Timeline has the newest moment of the continuous backup.
	Timeline *archive.Timeline
}

func (e *NewerSnapshotError) Error() string {
	return fmt.Sprintf("the snapshot %s has revision %d, so it is newer than the continuous backup, whose timeline %s ends at %s",
		e.Snapshot, e.Revision, e.Timeline.ID, e.Timeline.Head().Last)
}

// CheckNewest returns an error if the newest moment of a store passes over newer data in its place: an *archive.BuriedError, or a
// *NewerSnapshotError. Call it before every restore for which no operator has named a moment or a timeline.
func CheckNewest(ctx context.Context, c *archive.Catalog, s *archive.Store, identities []age.Identity) error {
	t, err := s.Newest(ctx, identities)
	target, hasSnapshots := c.Place().(backup.Target)
	if err != nil || !hasSnapshots {
		return err
	}
	all, err := target.List(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("look for newer snapshots: %w", err)
	}
	var newer *NewerSnapshotError
	for _, b := range all {
		// Only revisions are compared, because clocks may be wrong. A snapshot within a span belongs to that timeline, or to that store.
		if b.Revision > t.Head().Last.Revision && !hasRevision(c, b.Revision) && (newer == nil || b.Revision > newer.Revision) {
			newer = &NewerSnapshotError{target.String() + b.Name(), b.Revision, t}
		}
	}
	if newer != nil {
		return newer
	}
	return nil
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
