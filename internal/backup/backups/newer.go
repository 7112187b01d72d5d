package backups

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// This file tells a member with --peers whether a backup has newer data than it has. It needs no key, and compares no clocks.

// comparer has the flags for that comparison, and for the advice that follows from it.
type comparer struct {
	flags  *config.Options
	member cluster.Flags
}

// Comparer returns cluster.Options.CompareBackup for a member. It returns nil if the flags name no destination.
func Comparer(flags *config.Options, member cluster.Flags) func(context.Context, cluster.DataExtent) *peerspb.Backup {
	if !flags.BackupDestination().IsSet() {
		return nil
	}
	return func(ctx context.Context, own cluster.DataExtent) *peerspb.Backup {
		found, err := comparer{flags, member}.findNewer(ctx, own)
		if err != nil {
			return &peerspb.Backup{Unknown: "it cannot be read: " + err.Error()}
		}
		return found
	}
}

// findNewer compares a member's data with the continuous backup and the snapshots.
func (c comparer) findNewer(ctx context.Context, own cluster.DataExtent) (*peerspb.Backup, error) {
	place := c.flags.BackupDestination()
	target, err := Open(c.flags)
	if err != nil {
		return nil, err
	}
	s, err := c.ownStore(ctx, target, own)
	if err != nil {
		return nil, err
	}
	snapshots, err := listSnapshots(ctx, place, target)
	if err != nil {
		return nil, err
	}
	found := new(peerspb.Backup)
	var plan remedy.Plan
	t, b := furthestLacked(own, s, snapshots)
	switch {
	case b != nil:
		found.Newer = fmt.Sprintf("the snapshot %s%s has revision %d", target, b.Name(), b.Revision)
		plan = c.restore(place.FileFlags(b.Name()))
	case t != nil:
		newest := t.Head().Last.Revision
		found.Newer = fmt.Sprintf("the continuous backup in %s has revision %d", target, newest)
		if newest == own.Revision {
			found.Newer += " and later changes, such as of users or leases"
		}
		lacked := lackedBy(s, t)
		found.Newer += lacked
		plan = c.restore(append(place.ReadFlags(), "--backup-store="+s.ID.String(), "--timeline="+t.ID.String()))
		startRestoresIt := c.flags.RestoreIfEmpty && t == s.Timelines[0] && lacked == ""
		if startRestoresIt && !c.member.Installation.Installed() {
			// Such a restore needs all peers. The second way also works if a machine is lost.
			plan = selfmanage.StartAnew(c.member.Peers()).Noting("once all are running, they restore it").Or(plan)
		}
	}
	found.Steps, found.Plan = plan.String(), plan.Encode()
	return found, nil
}

// restore returns the plan that continues from a backup. source has the flags that choose it.
func (c comparer) restore(source []string) remedy.Plan {
	site := c.member.Site()
	if key := c.flags.BackupIdentityFile; key != "" {
		source = append(source, "--backup-identity-file="+restore.Absolute(key))
	}
	if !site.Installed() {
		source = append(source, "--data-dir="+site.DataDir)
		if c.flags.WALDir != "" {
			source = append(source, "--wal-dir="+restore.Absolute(c.flags.WALDir))
		}
	}
	return site.Restore(c.member.Peers(), source)
}

// ownStore returns the member's store in the continuous backup, or nil. The member may have stopped before its store got an ID.
func (c comparer) ownStore(ctx context.Context, target destination.Target, own cluster.DataExtent) (*archive.StoreBackup, error) {
	catalog, err := archive.List(ctx, target)
	if err != nil {
		return nil, err
	}
	if own.Store != 0 || c.flags.BackupContinuous == 0 || len(catalog.Stores) == 0 {
		return catalog.Store(archive.StoreID(own.Store)), nil
	}
	s, err := catalog.Choose(c.flags.BackupStore)
	if err != nil {
		return nil, fmt.Errorf("this member does not know the ID of its store: %w", err)
	}
	return s, nil
}

// furthestLacked returns the timeline and the snapshot with the highest revision, among those with writes that the member lacks. In a
// tie it is the newest timeline. The store and both results may be nil.
func furthestLacked(own cluster.DataExtent, s *archive.StoreBackup, snapshots []destination.Snapshot) (t *archive.Timeline, b *destination.Snapshot) {
	s = cmp.Or(s, new(archive.StoreBackup))
	copies := s.Copies()
	for i, t := range s.Timelines {
		switch head := t.Head(); {
		case head == nil:
		case slices.Contains(own.Unapplied, head.End): // the member crashed before it applied the batch, and a recovery keeps it
			copies[i].Seen = standing.InStore
		case head.Last.Revision == own.Revision && head.End.Position > own.Position: // changes of users or leases make no revision
			copies[i].Seen = standing.Missing
		}
	}
	for _, b := range snapshots {
		copies = append(copies, backup.CopyOf(b))
	}
	standings := standing.Of(standing.Reference{Cluster: own.Cluster, Revision: own.Revision, Lineage: own.Lineage}, copies)
	for i, next := range s.Timelines {
		if standings[i].Lacked() && next.Head() != nil && (t == nil || next.Head().Last.Revision > t.Head().Last.Revision) {
			t = next
		}
	}
	furthest := func(counts func(destination.Snapshot) bool) (b *destination.Snapshot) {
		for i, next := range snapshots {
			if standings[len(s.Timelines)+i].Lacked() && counts(next) && (b == nil || next.Revision > b.Revision) {
				b = &next
			}
		}
		return b
	}
	// A restored copy with another cluster ID may be a drill. So it must not hide the writes of the member's own history.
	ownHistory := func(b destination.Snapshot) bool {
		return b.Cluster == own.Cluster || b.Point.Restored <= own.Lineage.Point().Restored
	}
	if b = furthest(ownHistory); b == nil && t == nil {
		b = furthest(func(destination.Snapshot) bool { return true })
	}
	return t, b
}

// lackedBy returns a remark on the writes that a restore of the timeline would give up, or "". An explicit --timeline does not ask.
func lackedBy(s *archive.StoreBackup, t *archive.Timeline) string {
	others := s.Buried(t)
	if len(others) == 0 {
		return ""
	}
	return fmt.Sprintf(" (in timeline %s, which lacks the writes of %s: compare them with keelson backup list)", t.ID, archive.DescribeLacked(t.Lineage, others))
}
