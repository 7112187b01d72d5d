package raise

import (
	"context"

	"github.com/keelson-io/keelson/internal/storage/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// History is a history of the store that clients may have seen.
type History struct {
	// Name says where the history was found, such as "timeline 2 of the backup".
	Name string
	// Revision is the highest revision that the history is known to have reached.
	Revision int64
	// Lineage is nil if it is unknown.
	Lineage *lineage.Lineage
	// Lost is set if the store is known to lack revisions of the history.
	Lost bool
}

// Evidence returns the histories that a store must be compared with. It must not wait for the network.
type Evidence func(context.Context, *mvcc.Index) []History

// Of returns the evidence that consists of these histories.
func Of(histories ...History) Evidence {
	return func(context.Context, *mvcc.Index) []History { return histories }
}

// LostIn implements RA1 and RA2. An index that lags behind the store can make a history look lost.
func (h History) LostIn(ix *mvcc.Index) bool {
	if h.Revision < ix.Raised() {
		return false
	}
	return h.Lost || h.Revision > ix.Rev || ix.Lineage().LossTo(h.Lineage).Last > 0
}

// furthestLost returns the lost history with the highest revision.
func furthestLost(ctx context.Context, all []Evidence, ix *mvcc.Index) (furthest History, found bool) {
	for _, evidence := range all {
		for _, h := range evidence(ctx, ix) {
			if h.LostIn(ix) && (!found || h.Revision > furthest.Revision) {
				furthest, found = h, true
			}
		}
	}
	return furthest, found
}
