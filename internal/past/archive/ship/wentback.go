package ship

import (
	"cmp"
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file lets a starting server find out whether its store has gone back (rule SH16).

// List reads the catalog of the place.
func (s *Shipper) List(ctx context.Context) (*archive.Catalog, error) {
	return s.lister.List(ctx, s.opts.Place)
}

// Unsurpassed returns the timeline that the log continues, and all newer ones. The older ones were there when a server last claimed
// that timeline. So a restore drill that the running store has outlasted does not count at the next start.
func (s *Shipper) Unsurpassed(ctx context.Context, catalog *archive.Catalog, ix *mvcc.Index) []*archive.Timeline {
	store := catalog.Store(cmp.Or(archive.StoreID(ix.Identity().Store), relativeIn(catalog, ix.Lineage())))
	if store == nil {
		return nil
	}
	own, _, _ := s.continued(ctx, store, ix) // after an error all timelines count
	if own == nil {
		return store.Timelines
	}
	return store.Timelines[:slices.Index(store.Timelines, own)+1]
}
