package backups

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/lineage/raise"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
