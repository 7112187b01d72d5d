package ship

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A starting server uses List and Timelines to find out whether its store has gone back.

// List reads the catalog of the place.
func (s *Shipper) List(ctx context.Context) (*archive.Catalog, error) {
	return s.lister.List(ctx, s.opts.Place)
}

// Timelines returns the store's timelines in two parts. The first has the store's own timeline, and all newer ones. The older ones were
// there when a server last claimed the store's own. Timelines reads only the log.
func (s *Shipper) Timelines(ctx context.Context, catalog *archive.Catalog, ix *mvcc.Index) (newer, older []*archive.Timeline) {
	store := catalog.Store(cmp.Or(archive.StoreIDOf(ix), relativeIn(catalog, ix.Lineage())))
	if store == nil {
		return nil, nil
	}
	own := slices.IndexFunc(store.Timelines, func(t *archive.Timeline) bool {
		if t.Head() == nil {
			return false
		}
		switch err := s.logContinues(ctx, t.Head().End, ix); {
		case err == nil:
			return true
		case errors.Is(err, drivers.ErrDiverged):
			return false
		}
		// The log cannot be compared, as after a scrub. So the lineage and the revisions decide.
		return standingOf(t, ix).Own() && t.Reached.Revision <= ix.Rev
	})
	if own < 0 {
		return store.Timelines, nil
	}
	return store.Timelines[:own+1], store.Timelines[own+1:]
}
