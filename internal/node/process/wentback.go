package process

import (
	"cmp"
	"context"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/node/raise"
	"github.com/keelson-io/keelson/internal/storage/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file tells package raise of the histories that the scheduled snapshots have.

// recall lists the snapshots of this cluster. Two of them are enough: the one that reaches furthest, and the furthest that seems lost.
//
// A snapshot without a lineage is left to learnOfBuried. Only its revision shows that the store lacks it, and a raise would hide that.
func (b *scheduledBackups) recall(ctx context.Context) (raise.Evidence, error) {
	all, err := b.target.List(ctx)
	if err != nil {
		return nil, err
	}
	defer b.recalled.Store(true)
	own := b.store.Data.Index().Lineage()
	all = slices.DeleteFunc(all, func(x backup.Backup) bool {
		return x.Cluster != b.store.ClusterID() || x.Mark == "" && own.Judge(x.Point) == lineage.Unknown
	})
	if len(all) == 0 {
		return raise.Of(), nil
	}
	slices.SortFunc(all, func(x, y backup.Backup) int { return cmp.Compare(y.Revision, x.Revision) })
	i := slices.IndexFunc(all, func(x backup.Backup) bool { return own.Judge(x.Point).Lost() })
	if i < 0 {
		return raise.Of(historyOf(all[0])), nil
	}
	theirs, _ := backup.ReadLineage(ctx, b.target, all[i]) // without it the snapshot's point decides
	return func(_ context.Context, ix *mvcc.Index) []raise.History {
		h := historyOf(all[i])
		h.Lineage = theirs
		h.Lost = theirs == nil && ix.Lineage().Judge(all[i].Point).Lost()
		return []raise.History{historyOf(all[0]), h}
	}, nil
}

func historyOf(b backup.Backup) raise.History {
	return raise.History{Name: "the snapshot " + b.Name(), Revision: b.Revision}
}

// learnOfBuried passes on a buried snapshot that recall has not seen. One with a lineage that appears after recall is a clone's.
func (b *scheduledBackups) learnOfBuried(buried *backup.BuriedError) {
	guessed := buried.Loss == lineage.Loss{}
	if buried.Backup.Cluster == b.store.ClusterID() && (guessed || buried.Loss.Last > 0 && !b.recalled.Load()) {
		h := historyOf(buried.Backup)
		h.Lost = true
		b.store.Guard.Learn(raise.Of(h))
	}
}
