package process

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/storage/lineage"
)

// This file tells a member with --peers whether a backup has newer data than it has. It needs no key, and compares no clocks.

// backupComparer has the flags for that comparison, and for the advice that follows from it.
type backupComparer struct {
	place          backupPlace
	continuous     bool
	storeID        string // --backup-store
	restoreIfEmpty bool
	firstPeer      string // the first name in --peers
	installed      bool   // keelson init or join has set the server up
}

// compare implements cluster.Options.CompareBackup.
func (c backupComparer) compare(ctx context.Context, own cluster.DataExtent) *peerspb.Backup {
	found, err := c.findNewer(ctx, own)
	if err != nil {
		return &peerspb.Backup{Unknown: "it cannot be read: " + err.Error()}
	}
	return found
}

// findNewer compares a member's data with the continuous backup and the snapshots.
func (c backupComparer) findNewer(ctx context.Context, own cluster.DataExtent) (*peerspb.Backup, error) {
	target, err := c.place.openTarget()
	if err != nil {
		return nil, err
	}
	s, err := c.ownStore(ctx, target, own)
	if err != nil {
		return nil, err
	}
	snapshots, err := c.place.listSnapshots(ctx, target)
	if err != nil {
		return nil, err
	}
	found := new(peerspb.Backup)
	newest := own.Revision
	if t := furthestNewer(s, own); t != nil {
		newest = t.Head().Last.Revision
		found.Newer = fmt.Sprintf("the continuous backup in %s has revision %d", target, newest)
		if newest == own.Revision {
			found.Newer += " and later changes, such as of users or leases"
		}
		lacked := lackedBy(s, t)
		found.Newer += lacked
		found.Steps = c.restoreSteps(fmt.Sprintf("--backup-store %s --timeline %s --from that destination", s.ID, t.ID))
		if c.restoreIfEmpty && !c.installed && t == s.Timelines[0] && lacked == "" {
			found.Steps = stopForBackup + "Then start them again: they restore it (in Kubernetes: delete all of the release's volume claims, and then its pods)"
		}
	}
	snapshots = slices.DeleteFunc(snapshots, func(b backup.Backup) bool { return !isNewerSnapshot(b, s, own, newest) })
	if len(snapshots) > 0 {
		b := slices.MaxFunc(snapshots, func(a, b backup.Backup) int { return cmp.Compare(a.Revision, b.Revision) })
		found.Newer = fmt.Sprintf("the snapshot %s%s has revision %d", target, b.Name(), b.Revision)
		found.Steps = c.restoreSteps("--from that snapshot")
	}
	return found, nil
}

const stopForBackup = "To continue from the backup, stop all servers, and move their data directories away. "

func (c backupComparer) restoreSteps(source string) string {
	if c.installed {
		return "To continue from the backup, stop the other servers. Run keelson restore --local " + source + " here, and give --alone if a machine is lost"
	}
	return fmt.Sprintf("%sRun keelson restore %s, with the --name, --data-dir and --peers of %s. Then start all servers", stopForBackup, source, c.firstPeer)
}

// ownStore returns the member's store in the continuous backup, or nil. The member may have stopped before its store got an ID.
func (c backupComparer) ownStore(ctx context.Context, target backup.Target, own cluster.DataExtent) (*archive.Store, error) {
	place, ok := target.(archive.Objects)
	if !ok {
		return nil, nil
	}
	catalog, err := archive.List(ctx, place)
	if err != nil {
		return nil, err
	}
	if own.Store != 0 || !c.continuous || len(catalog.Stores) == 0 {
		return catalog.Store(archive.StoreID(own.Store)), nil
	}
	s, err := catalog.Choose(c.storeID)
	if err != nil {
		return nil, fmt.Errorf("this member does not know the ID of its store: %w", err)
	}
	return s, nil
}

// isNewer reports whether a timeline has writes that the member lacks.
func isNewer(s *archive.Store, t *archive.Timeline, own cluster.DataExtent) bool {
	head := t.Head()
	if head == nil || t.Noted(archive.Accepted) || slices.Contains(own.Unapplied, head.End) {
		return false
	}
	if v := own.Lineage.Judge(t.Lineage.Point()); v.Settled() || v.Lost() {
		return v.Lost() && !slices.ContainsFunc(s.Timelines, func(other *archive.Timeline) bool {
			return other.Noted(archive.Accepted) && other.Lineage.Judge(t.Lineage.Point()) == lineage.Has
		})
	}
	// A restore without writes, such as a drill, does not count if another timeline has gone on.
	onlyCopy := t.Reason == archive.Restored && t.Reached.Revision == t.Began.Revision && len(s.Buried(t)) > 0
	return !onlyCopy && (lineage.GuessLacks(own.Revision, head.Last.Revision) || head.Last.Revision == own.Revision && head.End.Position > own.Position)
}

// isNewerSnapshot reports whether a snapshot has writes that the member lacks, and that no timeline stands for. newest is the highest
// revision of the member and the newer timelines. The store may be nil.
func isNewerSnapshot(b backup.Backup, s *archive.Store, own cluster.DataExtent, newest int64) bool {
	v := own.Lineage.Judge(b.Point)
	switch {
	case b.Mark == backup.Accepted, v.Settled():
		return false
	case b.Cluster != own.Cluster && (v != lineage.Lacks || b.Point.Restored > own.Lineage.Restored): // another store, or a drill
		return false
	case !v.Lost():
		return lineage.GuessLacks(newest, b.Revision)
	case s == nil:
		return true
	}
	return !slices.ContainsFunc(s.Timelines, func(t *archive.Timeline) bool {
		v := t.Lineage.Judge(b.Point)
		return v == lineage.Has || !v.Lost() && isNewer(s, t, own) && !lineage.GuessLacks(t.Head().Last.Revision, b.Revision)
	})
}

// furthestNewer returns the newer timeline whose last whole moment has the highest revision, or nil. In a tie it is the newest one.
func furthestNewer(s *archive.Store, own cluster.DataExtent) (best *archive.Timeline) {
	if s == nil {
		return nil
	}
	for _, t := range s.Timelines {
		if isNewer(s, t, own) && (best == nil || t.Head().Last.Revision > best.Head().Last.Revision) {
			best = t
		}
	}
	return best
}

// lackedBy returns a remark on the writes that a restore of the timeline would give up, or "". An explicit --timeline does not ask.
func lackedBy(s *archive.Store, t *archive.Timeline) string {
	others := s.Buried(t)
	if len(others) == 0 {
		return ""
	}
	return fmt.Sprintf(" (in timeline %s, which lacks the writes of %s: compare them with keelson backup list)", t.ID, archive.DescribeLacked(t.Lineage, others))
}
