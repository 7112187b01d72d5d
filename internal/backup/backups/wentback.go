package backups

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file tells the store's store.Guard of the histories that the backups have. A store that has gone back behind one of them must
// raise its revision, or it would give clients revision numbers that they have seen with other contents.

// recall lists the continuous backup for the Guard.
func (c *continuous) recall(ctx context.Context) (store.Evidence, error) {
	catalog, err := c.List(ctx)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, ix *mvcc.Index) (all []store.History) {
		newer, older := c.Timelines(ctx, catalog, ix)
		for i, t := range slices.Concat(newer, older) {
			all = append(all, store.History{
				Name: "timeline " + t.ID.String() + " of the backup", Revision: t.Reached.Revision, Lineage: t.Lineage, Outlasted: i >= len(newer),
			})
		}
		return all
	}, nil
}

// recall lists the snapshots of this cluster for the Guard.
func (s *scheduled) recall(ctx context.Context) (store.Evidence, error) {
	all, err := s.target.List(ctx)
	if err != nil {
		return nil, err
	}
	// A store with writes should find a snapshot of an earlier run. This run's first snapshot can precede the listing, and does not count.
	earlier := func(b destination.Snapshot) bool { return b.Time.UnixMilli() < s.loadedAt.UnixMilli() }
	s.mayBeUnmounted.Store(s.loaded > 1 && !slices.ContainsFunc(all, earlier))

	// A snapshot without a lineage is left to learnOfBuried, unless it has a mark. Only its revision shows that the store lacks it, and
	// a raise would hide that before the mark is written.
	listed := s.store.Data.Index()
	all = slices.DeleteFunc(all, func(b destination.Snapshot) bool {
		found := writesOf(b, listed)
		lineageTells := listed.Lineage().Related(b.Point) || found.Proven() || found == standing.Waived || found == standing.Buried
		return b.Cluster != s.store.ClusterID() || b.Mark == "" && !lineageTells
	})
	slices.SortFunc(all, func(a, b destination.Snapshot) int { return cmp.Compare(b.Revision, a.Revision) })

	// One lineage is enough to tell whether only settings are lost: that of the furthest snapshot that seems lost.
	var theirs *lineage.Lineage
	furthest := slices.IndexFunc(all, func(b destination.Snapshot) bool { return writesOf(b, listed) == standing.Buried })
	if furthest >= 0 {
		theirs, _ = destination.ReadLineage(ctx, s.target, all[furthest]) // without it the snapshot's point decides
	}
	return func(_ context.Context, ix *mvcc.Index) (histories []store.History) {
		own, last := ix.Lineage(), lastOwn(all, earlier, ix)
		judged := false // a mark also stands for the snapshots below it: one that has only a clone's raise gets none
		for i, b := range all {
			h := historyOf(b)
			judged = judged || b.Mark != ""
			// A wrong clock must hide no loss. So the time counts only for a snapshot that a server has judged, or that follows a restore.
			followsRestore := b.Point.Restored > own.Point().Restored
			h.Outlasted = last.After(b.Time) && (judged || followsRestore)
			if i == furthest {
				h.Lineage = theirs
				h.Lost = theirs == nil && writesOf(b, ix) == standing.Buried
			}
			histories = append(histories, h)
		}
		return histories
	}, nil
}

// lastOwn returns the time of the last earlier snapshot that is of the store's own history, or zero.
func lastOwn(all []destination.Snapshot, earlier func(destination.Snapshot) bool, ix *mvcc.Index) (last time.Time) {
	for _, x := range all {
		if earlier(x) && x.Time.After(last) && x.Revision <= ix.Rev && writesOf(x, ix).Proven() {
			last = x.Time
		}
	}
	return last
}

// writesOf returns how a snapshot would stand without its mark. Clients have seen its revisions, even if their loss is accepted.
func writesOf(b destination.Snapshot, ix *mvcc.Index) standing.Standing {
	return standing.OfOne(standing.Reference{Revision: ix.Rev, Lineage: ix.Lineage()}, standing.Copy{Revision: b.Revision, Point: b.Point})
}

func historyOf(b destination.Snapshot) store.History {
	return store.History{Name: "the snapshot " + b.Name(), Revision: b.Revision}
}

// learnOfBuried passes on a buried snapshot that recall has not seen.
//
// A snapshot with a lineage that appears after recall is a clone's, and its revisions are no reason for a raise. The exception is a
// destination that may have been unmounted during recall: the snapshot may then have been there all the time.
func (s *scheduled) learnOfBuried(buried *backup.BuriedError) {
	onlyByRevision := buried.Loss == lineage.Loss{}
	missedByRecall := buried.Loss.Last > 0 && s.mayBeUnmounted.Load()
	if buried.Backup.Cluster == s.store.ClusterID() && (onlyByRevision || missedByRecall) {
		h := historyOf(buried.Backup)
		h.Lost = true
		s.store.Guard.Learn(store.EvidenceOf(h))
	}
}
