package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/internal/past/source"
	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// SnapshotsToAccept returns the snapshots whose writes are given up with the named one: those that led up to it, and then itself.
func SnapshotsToAccept(ctx context.Context, target backup.Target, name string) ([]backup.Backup, error) {
	all, err := target.List(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(b backup.Backup) bool { return b.Name() == name })
	if i < 0 {
		return nil, fmt.Errorf("%s has no snapshot %q: keelson backup list shows the names", target, name)
	}
	last := all[i]
	l, err := backup.ReadLineage(ctx, target, last)
	if err != nil {
		return nil, err
	}
	earlier := slices.DeleteFunc(all, func(b backup.Backup) bool { return b == last || last.Mark == backup.Accepted || !leadsTo(b, last, l) })
	return append(earlier, last), nil
}

// AcceptSnapshots gives up the writes of the result of SnapshotsToAccept. By that order, a second run completes an interrupted one.
func AcceptSnapshots(ctx context.Context, target backup.Target, snapshots []backup.Backup) error {
	for _, b := range snapshots {
		if b.Mark == backup.Accepted {
			continue
		}
		if err := backup.PutMark(ctx, target, b, backup.Accepted); err != nil {
			return err
		}
	}
	return nil
}

// leadsTo reports whether b is an earlier snapshot of the same stretch of history as last, which has the given lineage.
func leadsTo(b, last backup.Backup, l *lineage.Lineage) bool {
	switch v := l.Judge(b.Point); {
	case b.Cluster != last.Cluster || b.Mark != last.Mark:
		return false
	case v != lineage.Unknown && v != lineage.Forgotten:
		return v == lineage.Has && (last.Mark == backup.Buried || b.Point.Restored == last.Point.Restored && b.Revision <= last.Revision)
	}
	return lineage.GuessFollows(b.Revision, last.Revision) && (last.Mark == backup.Buried || !b.Time.After(last.Time))
}

// TimelineToAccept returns the timeline that --timeline names.
func TimelineToAccept(s *archive.Store, name string) (*archive.Timeline, error) {
	top := s.Timelines[0]
	if strings.TrimSpace(name) == "" {
		if buried := s.Buried(source.NewestWhole(s)); len(buried) > 0 {
			return nil, fmt.Errorf("name the timeline with --timeline: writes are buried in %s", archive.Describe(buried))
		}
		return nil, errors.New("no timeline has buried writes, so there is nothing to accept. For a snapshot, give --snapshot")
	}
	named, err := s.Named(name)
	switch {
	case err != nil:
		return nil, err
	case named[0] == top && !top.Contested:
		return nil, fmt.Errorf("timeline %s is the newest one. To continue with another, restore that one with keelson restore --timeline", top.ID)
	}
	return named[0], nil
}
