package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/destination"
)

// SnapshotsToAccept returns the snapshots whose writes are given up with the named one: those that led up to it, and then itself.
func SnapshotsToAccept(ctx context.Context, target destination.Target, name string) ([]destination.Snapshot, error) {
	all, err := target.List(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(b destination.Snapshot) bool { return b.Name() == name })
	if i < 0 {
		return nil, fmt.Errorf("%s has no snapshot %q: keelson backup list shows the names", target, name)
	}
	last := all[i]
	l, err := destination.ReadLineage(ctx, target, last)
	if err != nil {
		return nil, err
	}
	var earlier []destination.Snapshot
	for i, found := range backup.StandingsTo(last, l, all) {
		if b := all[i]; b != last && leadsTo(b, last, found) {
			earlier = append(earlier, b)
		}
	}
	return append(earlier, last), nil
}

// AcceptSnapshots gives up the writes of the result of SnapshotsToAccept. By that order, a second run completes an interrupted one.
func AcceptSnapshots(ctx context.Context, target destination.Target, snapshots []destination.Snapshot) error {
	for _, b := range snapshots {
		if b.Mark == destination.Accepted {
			continue
		}
		if err := destination.PutMark(ctx, target, b, destination.Accepted); err != nil {
			return err
		}
	}
	return nil
}

// leadsTo reports whether b is an earlier snapshot of the same stretch of history as last. found is how b stands to last.
func leadsTo(b, last destination.Snapshot, found standing.Standing) bool {
	if b.Cluster != last.Cluster || b.Mark != last.Mark {
		return false
	}
	buried := last.Mark == destination.Buried
	switch found {
	case standing.Held:
		return buried || b.Revision <= last.Revision
	case standing.Inherited:
		return buried
	case standing.Assumed, standing.Forgotten:
		return buried || !b.Time.After(last.Time)
	}
	return false
}

// TimelineToAccept returns the timeline that --timeline names.
func TimelineToAccept(s *archive.StoreBackup, name string) (*archive.Timeline, error) {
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
