package backups

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/lineage/raise"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file tells the store's raise.Guard of the histories that the backups have. A store that has gone back behind one of them must
// raise its revision, or it would give clients revision numbers that they have seen with other contents.

// recall lists the continuous backup for the Guard.
func (c *continuous) recall(ctx context.Context) (raise.Evidence, error) {
	catalog, err := c.List(ctx)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, ix *mvcc.Index) (all []raise.History) {
		newer, older := c.Timelines(ctx, catalog, ix)
		for i, t := range slices.Concat(newer, older) {
			all = append(all, raise.History{
				Name: "timeline " + t.ID.String() + " of the backup", Revision: t.Reached.Revision, Lineage: t.Lineage, Outlasted: i >= len(newer),
			})
		}
		return all
	}, nil
}

// recall lists the snapshots of this cluster.
//
// A snapshot without a lineage is left to learnOfBuried. Only its revision shows that the store lacks it, and a raise would hide that.
func (b *scheduled) recall(ctx context.Context) (raise.Evidence, error) {
	all, err := b.target.List(ctx)
	if err != nil {
		return nil, err
	}
	earlier := func(x backup.Backup) bool { return x.Time.UnixMilli() < b.loadedAt.UnixMilli() }
	b.mayBeUnmounted.Store(b.loaded > 1 && !slices.ContainsFunc(all, earlier)) // this run's first snapshot can precede the listing
	listed := b.store.Data.Index()
	all = slices.DeleteFunc(all, func(x backup.Backup) bool {
		found := writesOf(x, listed)
		guessed := !listed.Lineage().Related(x.Point) && !found.Proven() && found != standing.Waived && found != standing.Buried
		return x.Cluster != b.store.ClusterID() || x.Mark == "" && guessed
	})
	slices.SortFunc(all, func(x, y backup.Backup) int { return cmp.Compare(y.Revision, x.Revision) })
	// One lineage is enough to tell whether only settings are lost: that of the furthest snapshot that seems lost.
	var theirs *lineage.Lineage
	furthest := slices.IndexFunc(all, func(x backup.Backup) bool { return writesOf(x, listed) == standing.Buried })
	if furthest >= 0 {
		theirs, _ = backup.ReadLineage(ctx, b.target, all[furthest]) // without it the snapshot's point decides
	}
	return func(_ context.Context, ix *mvcc.Index) (histories []raise.History) {
		own, last := ix.Lineage(), lastOwn(all, earlier, ix)
		judged := false // a mark also stands for the snapshots below it: one that has only a clone's raise gets none
		for i, x := range all {
			h := historyOf(x)
			judged = judged || x.Mark != ""
			// A wrong clock must hide no loss. So the time counts only for a snapshot that a server has judged, or that follows a restore.
			h.Outlasted = last.After(x.Time) && (judged || x.Point.Restored > own.Point().Restored)
			if i == furthest {
				h.Lineage, h.Lost = theirs, theirs == nil && writesOf(x, ix) == standing.Buried
			}
			histories = append(histories, h)
		}
		return histories
	}, nil
}

// lastOwn returns the time of the last earlier snapshot that is of the store's own history, or zero.
func lastOwn(all []backup.Backup, earlier func(backup.Backup) bool, ix *mvcc.Index) (last time.Time) {
	for _, x := range all {
		if earlier(x) && x.Time.After(last) && x.Revision <= ix.Rev && writesOf(x, ix).Proven() {
			last = x.Time
		}
	}
	return last
}

// writesOf returns how a snapshot would stand without its mark. Clients have seen its revisions, even if their loss is accepted.
func writesOf(b backup.Backup, ix *mvcc.Index) standing.Standing {
	return standing.OfOne(standing.Store{Revision: ix.Rev, Lineage: ix.Lineage()}, standing.Copy{Revision: b.Revision, Point: b.Point})
}

func historyOf(b backup.Backup) raise.History {
	return raise.History{Name: "the snapshot " + b.Name(), Revision: b.Revision}
}

// learnOfBuried passes on a buried snapshot that recall has not seen. One with a lineage that appears after recall is a clone's.
func (b *scheduled) learnOfBuried(buried *backup.BuriedError) {
	guessed := buried.Loss == lineage.Loss{}
	if buried.Backup.Cluster == b.store.ClusterID() && (guessed || buried.Loss.Last > 0 && b.mayBeUnmounted.Load()) {
		h := historyOf(buried.Backup)
		h.Lost = true
		b.store.Guard.Learn(raise.Of(h))
	}
}
